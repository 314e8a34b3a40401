# @package _global_
# Local SGD.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: local_sgd
