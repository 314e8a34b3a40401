# @package _global_
# Local SGD: the parameters are averaged every 12 steps.
defaults:
  - /experiment/cifar10_fit/_base
  - override /strategy: local_sgd

optimizer:
  lr: 0.04
strategy:
  algorithm:
    sync_every: 12
