# @package _global_
# The same run with Adam.
defaults:
  - /experiment/cifar10_long/_base
  - override /optimizer: adam

optimizer:
  lr: 0.032  # the best for all-reduce Adam on held-out images
  weight_decay: 0.0
