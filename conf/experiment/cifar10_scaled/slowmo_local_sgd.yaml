# @package _global_
# Local SGD with SlowMo.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.04
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.7
