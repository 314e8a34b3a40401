# @package _global_
# Local SGD: the parameters are averaged every 12 steps.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: local_sgd

strategy:
  algorithm:
    sync_every: 12
paper:
  row: CIFAR-10, Local SGD
  value: 91.73
