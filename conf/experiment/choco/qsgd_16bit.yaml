# @package _global_
# QSGD with 16 bits, rescaled to be contractive; one norm for each tensor.
defaults:
  - /experiment/choco/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: qsgd

strategy:
  algorithm:
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
    compressor:
      bits: 16  # 32,767 levels, the most that QSGD supports; the authors' code has 65,535
      bucket: 65536  # no tensor is larger
      norm: l2
      contractive: true
paper:
  row: QSGD, 16 bit
  value: 92.34
