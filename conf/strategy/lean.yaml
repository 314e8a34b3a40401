# IsoLoCo with 3-bit quantization. The all-reduce overlaps with the next two steps; the outer step is sharded.
defaults:
  - _base
  - /compressor@algorithm.compressor: uniform
  - _self_

algorithm:
  _target_: lightning_slowmo.IsoLoCo
  sync_every:  # more often while the model changes fast
    _target_: lightning_slowmo.Stages
    stages: {0: 6, 400: 12, 1200: 24}
  outer_lr: 1.0
  outer_momentum: 0.0
  outer_optimizer: null
  overlap: 2  # steps during which an all-reduce is in flight
  fragments: null  # one fragment every 6 steps: the whole model at first, later a half, then a quarter
  divided: false  # overlap with a compressor always shards the outer step
  as_far: true  # rescale each row to the norm of the workers' updates of that row
  sgd_share: auto  # learning-rate multiplier for inner SGD: a half, and more with few workers
