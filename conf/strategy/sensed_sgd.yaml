# SensedSGD: compressed sensing of the gradients at every step. Needs SGD without momentum.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one
  - _self_

algorithm:
  _target_: lightning_slowmo.SensedSGD
  measurements: 0.1
  sparsity: 0.02
  iterations: 3
  momentum: 0.9
  block: 4096
  uncompressed_below: 4096
  seed: 0
