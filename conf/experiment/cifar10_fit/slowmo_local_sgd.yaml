# @package _global_
# Local SGD with SlowMo.
defaults:
  - /experiment/cifar10_fit/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.02
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.4
