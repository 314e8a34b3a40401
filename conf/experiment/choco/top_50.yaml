# @package _global_
# Top-k sparsification: 50 % of each tensor.
defaults:
  - /experiment/choco/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: top_k

strategy:
  algorithm:
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
    compressor:
      fraction: 0.5
paper:
  row: top 50 %
  value: 92.54
