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
  keep_local: auto  # of the progress during the overlap: all over SGD with momentum, otherwise half
  match_row_norms: true
  embedding_step: true
  sgd_lr_scale: auto  # local SGD steps take about half of the rate; beyond 8 workers 1/sqrt(workers), down to 1/8
  damp_momentum: null  # off
  match_progress: true  # longer outer steps during a steady descent, up to DDP's progress
