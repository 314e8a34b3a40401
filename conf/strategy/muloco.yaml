# MuLoCo: DiLoCo over Muon. The recipes' models get optimizer=muon with it, unless you select another optimizer.
defaults:
  - _base
  - _self_
  - /compressor@algorithm.compressor: null  # or qsgd, sign, ...

algorithm:
  _target_: lightning_slowmo.DiLoCo
  sync_every: 30
  outer_lr: 0.7
  outer_momentum: 0.6
  outer_optimizer: null
  compressor: null
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
  error_feedback: null  # with a compressor: on, unless that would diverge
