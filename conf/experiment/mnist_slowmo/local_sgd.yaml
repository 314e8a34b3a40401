# @package _global_
# Local SGD.
defaults:
  - /experiment/mnist_slowmo/_base
  - override /strategy: local_sgd

optimizer:
  lr: 0.1
strategy:
  algorithm:
    sync_every: 12
