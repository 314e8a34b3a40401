# @package _global_
# AR-SGD: gradients are all-reduced at every step.
defaults:
  - imagenet/_base
  - override /strategy: allreduce

paper:
  row: ImageNet, AR-SGD
  value: 76.00
