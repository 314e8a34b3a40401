# @package _global_
# Local SGD with SlowMo.
defaults:
  - /experiment/mnist_slowmo/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.05
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.6  # the middle of the paper's range
