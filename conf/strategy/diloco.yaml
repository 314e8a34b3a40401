# DiLoCo: local steps, then an outer step of Nesterov SGD.
defaults:
  - _base
  - _self_
  - /compressor@algorithm.compressor: null  # or qsgd, sign, ...

algorithm:
  _target_: lightning_slowmo.DiLoCo
  sync_every: 30
  outer_lr: 0.7
  outer_momentum: null  # our warm-up, to the paper's 0.9 after 100 syncs
  outer_optimizer: null
  compressor: null
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
  error_feedback: null  # with a compressor: on, unless that would diverge
