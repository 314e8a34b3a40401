# @package _global_
# SQuARM-SGD: as SPARQ-SGD, with Nesterov momentum.
defaults:
  - /experiment/mnist_squarm/_base
  - override /strategy: squarm_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

optimizer:
  lr: 0.04
strategy:
  algorithm:
    sync_every: 5
