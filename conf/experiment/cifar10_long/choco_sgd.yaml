# @package _global_
# CHOCO-SGD: compressed gossip on a ring, at every step.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: choco_sgd
