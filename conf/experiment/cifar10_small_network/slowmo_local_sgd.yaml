# @package _global_
# Local SGD with SlowMo.
defaults:
  - /experiment/cifar10/slowmo_local_sgd
  - /experiment/cifar10_small_network/_base

optimizer:
  lr: 0.2
