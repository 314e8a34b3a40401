# @package _global_
# The same run with Adam.
defaults:
  - /experiment/cifar10_long/_base
  - override /optimizer: adam

optimizer:
  lr: 0.004  # a usual rate, not a tuned one
  weight_decay: 0.0
