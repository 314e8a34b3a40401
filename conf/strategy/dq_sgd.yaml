# DQ-SGD: an all-gather of quantized gradients at every step, whose bits follow their norm and the steps that remain.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one
  - _self_

algorithm:
  _target_: lightning_slowmo.DQSGD
  tolerance: 0.25  # the gradient norm per level at the last step
  contraction: 0.999
  total_steps: null  # the Trainer's
  min_bits: 2
  max_bits: 8  # the same as min_bits: QSGD with fixed bits
  bucket: 512
  norm: max
  seed: 0
