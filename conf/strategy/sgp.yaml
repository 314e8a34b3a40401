# SGP: stochastic gradient push, gossip with one peer at every step.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

algorithm:
  _target_: lightning_slowmo.Gossip
  topology: one_peer_exponential
  push_sum: true
  overlap: 0
  mixing: uniform
  order: adapt_then_combine
