# @package _global_
# Signs, and the mean magnitude of each tensor. The authors' scripts have consensus steps of 0.45 to 0.5.
defaults:
  - /experiment/choco/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: sign

strategy:
  algorithm:
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
    consensus_step: 0.45
paper:
  row: sign + norm
  value: 92.46
