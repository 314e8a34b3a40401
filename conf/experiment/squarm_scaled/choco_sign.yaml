# @package _global_
# CHOCO-SGD with signs, and the mean magnitude of each tensor.
defaults:
  - /experiment/squarm_scaled/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: sign

strategy:
  algorithm:
    consensus_step: 0.45  # the authors'
    sync_every: 1
    initial_estimate: zero  # as in the paper's listing
