# CHOCO-SGD: gossip of compressed differences at every step.
defaults:
  - _base
  - /compressor@algorithm.compressor: all_signs
  - _self_

algorithm:
  _target_: lightning_slowmo.SQuARM
  topology: ring
  sync_every: 1
  consensus_step: null
  trigger:
    _target_: lightning_slowmo.Threshold
    initial: 0.0
    growth: 0.0
    every: 1
    until: null
  initial_estimate: model
  mixing: uniform
  seed: 0
