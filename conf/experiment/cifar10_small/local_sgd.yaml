# @package _global_
# Local SGD.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: local_sgd

strategy:
  algorithm:
    sync_every: 12
