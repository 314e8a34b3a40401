# @package _global_
# CHOCO-SGD with the exact values of the top 1 % of each tensor.
defaults:
  - /experiment/squarm_scaled/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: top_k

strategy:
  algorithm:
    consensus_step: 0.0375  # the authors'
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
