# IsoLoCo: local steps, then an outer step along the orthogonalized pseudo-gradient.
defaults:
  - _base
  - /compressor@algorithm.compressor: qsgd
  - _self_

algorithm:
  _target_: lightning_slowmo.IsoLoCo
  sync_every: 4
  outer_lr: 1.0
  outer_momentum: 0.0
  outer_optimizer: null
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
  error_feedback: null  # with a compressor: on, unless that would diverge
  divided: true  # shard the outer step: each worker orthogonalizes only the matrices that it reduces
  as_far: true  # rescale each row to the norm of the workers' updates of that row
  sgd_share: auto  # learning-rate multiplier for inner SGD: a half, and more with few workers
