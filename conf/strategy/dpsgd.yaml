# D-PSGD: gossip with both neighbours on a ring, doubly stochastic.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

algorithm:
  _target_: lightning_slowmo.Gossip
  topology: ring
  push_sum: false
  overlap: 0
  mixing: uniform
  order: combine_while_adapt
