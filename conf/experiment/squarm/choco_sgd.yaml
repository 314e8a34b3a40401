# @package _global_
# CHOCO-SGD: a message at every step, without momentum.
defaults:
  - /experiment/squarm/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

optimizer:
  momentum: 0.0
  nesterov: false
strategy:
  algorithm:
    sync_every: 1
    initial_estimate: zero  # as in CHOCO-SGD's listing
paper:
  row: CHOCO-SGD
