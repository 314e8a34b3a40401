# BMUF: block momentum over local steps; null is the rule 1 - 1/workers.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

algorithm:
  _target_: lightning_slowmo.BMUF
  sync_every: 50
  block_momentum: null
  block_lr: 1.0
  nesterov: false
  warmup_steps: 0
  inner_buffers: auto
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
