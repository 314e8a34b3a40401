# DES-LOC: Adam's parameters and moments are averaged at separate intervals.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one
  - _self_

algorithm:
  _target_: lightning_slowmo.DESLOC
  sync_every: 64
  first_every: null  # 3 * sync_every
  second_every: null  # 6 * sync_every
