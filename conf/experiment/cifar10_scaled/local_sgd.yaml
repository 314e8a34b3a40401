# @package _global_
# Local SGD: the parameters are averaged every 12 steps.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: local_sgd

optimizer:
  lr: 0.08
strategy:
  algorithm:
    sync_every: 12
