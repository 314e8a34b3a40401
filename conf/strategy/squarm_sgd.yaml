# SQuARM-SGD: gossip of compressed differences that exceed a threshold; with Nesterov momentum.
defaults:
  - _base
  - /compressor@algorithm.compressor: all_signs
  - _self_

algorithm:
  _target_: lightning_slowmo.SQuARM
  topology: ring
  sync_every: 2
  consensus_step: null
  trigger:
    _target_: lightning_slowmo.Threshold
    initial: 2.5
    growth: 1.5
    every: 100
    until: null
  initial_estimate: model
  mixing: uniform
  seed: 0
