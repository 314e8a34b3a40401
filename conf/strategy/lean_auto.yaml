# lean with a period and an overlap that follow the measured link.
defaults:
  - _base
  - /compressor@algorithm.compressor: uniform_fit_range
  - _self_

algorithm:
  _target_: lightning_slowmo.Lean
  sync_every: auto
  outer_lr: 1.0
  outer_momentum: 0.0
  outer_optimizer: null
  overlap: null  # upper bound of the measured overlap
  fragments: null
  keep_local: 0.5  # fraction of the progress during the overlap that stays in the local parameters
  match_row_norms: true
  embedding_step: true
  sgd_lr_scale: auto  # local SGD steps take 1/sqrt(workers) of the learning rate, and at least half
  damp_momentum: true
