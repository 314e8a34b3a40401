# @package _global_
# Top-k sparsification: 1 % of each tensor. The rate and the consensus step are those of the same group's
# github.com/epfml/powergossip, which repeats this setup.
defaults:
  - /experiment/choco/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: top_k

optimizer:
  lr: 1.13
schedule:
  warmup_from: 0.0885  # 0.1
strategy:
  algorithm:
    consensus_step: 0.0375
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
    compressor:
      fraction: 0.01
paper:
  row: top 1 %
  value: 91.73
