# @package _global_
# Local SGD: the parameters are averaged every 12 steps.
defaults:
  - /experiment/cifar10/local_sgd
  - /experiment/cifar10_small_network/_base

optimizer:
  lr: 0.2
