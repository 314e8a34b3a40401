# @package _global_
# SQuARM-SGD: compressed gossip on a ring.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: squarm_sgd
