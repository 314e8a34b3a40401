# NoLoCo: local steps, then an outer step between two workers at a time.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one
  - _self_

algorithm:
  _target_: lightning_slowmo.NoLoCo
  sync_every: 50
  outer_lr: 0.7
  outer_momentum: 0.5
  seed: 0
