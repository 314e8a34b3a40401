# Local steps with a 3-bit all-reduce that overlaps with the following steps.
defaults:
  - _base
  - /compressor@algorithm.compressor: uniform_fit_range
  - _self_

algorithm:
  _target_: lightning_slowmo.Lean
  sync_every:  # shorter while the model changes fast
    _target_: lightning_slowmo.Stages
    stages: {0: 6, 400: 12, 1200: 24}
  outer_lr: 1.0
  outer_momentum: 0.0
  outer_optimizer: null
  overlap: null  # steps that overlap with an all-reduce; null is 2
  fragments: null  # one fragment every 2 steps: a third of the model at first, later a sixth, then a twelfth
  keep_local: auto  # of the progress during the overlap: all over SGD with momentum, otherwise half
  match_row_norms: true
  embedding_step: true
  sgd_lr_scale: auto  # local SGD steps take about half of the rate; beyond 8 workers 1/sqrt(workers), down to 1/8
  damp_momentum: null  # off
  match_progress: true  # longer outer steps during a steady descent, up to DDP's progress
