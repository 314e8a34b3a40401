# @package _global_
# Random-k sparsification: 1 % of each tensor.
defaults:
  - /experiment/choco/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: random_k

strategy:
  algorithm:
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
    compressor:
      fraction: 0.01
paper:
  row: random 1 %
  value: 91.32
