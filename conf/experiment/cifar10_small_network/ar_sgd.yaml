# @package _global_
# AR-SGD: gradients are all-reduced at every step.
defaults:
  - /experiment/cifar10/ar_sgd
  - /experiment/cifar10_small_network/_base

optimizer:
  lr: 0.8
