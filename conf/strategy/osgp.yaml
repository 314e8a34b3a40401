# OSGP: SGP whose communication overlaps with the next step.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

algorithm:
  _target_: lightning_slowmo.Gossip
  topology: one_peer_exponential
  push_sum: true
  overlap: 1
  mixing: uniform
  order: adapt_then_combine
