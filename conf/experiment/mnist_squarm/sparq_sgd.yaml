# @package _global_
# SPARQ-SGD: a compressed message every 5 steps if the trigger fires, without momentum.
defaults:
  - /experiment/mnist_squarm/_base
  - override /strategy: sparq_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

optimizer:
  lr: 0.2
  momentum: 0.0
  nesterov: false
strategy:
  algorithm:
    sync_every: 5
