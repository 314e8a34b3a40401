# @package _global_
# QSGD with 4 bits, rescaled to be contractive; one norm for each tensor.
defaults:
  - /experiment/choco/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: qsgd

strategy:
  algorithm:
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
    compressor:
      bits: 4
      levels: 15  # 2^bits - 1: the authors do not count the sign, so 5 bits are sent
      bucket: 65536  # no tensor is larger
      norm: l2
      contractive: true
paper:
  row: QSGD, 4 bit
  value: 91.92
