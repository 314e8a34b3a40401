# Local SGD: the workers' parameters are averaged every sync_every steps; over Adam, Local Adam.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

algorithm:
  _target_: lightning_slowmo.LocalSGD
  sync_every: 12
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
