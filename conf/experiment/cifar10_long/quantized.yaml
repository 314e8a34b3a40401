# @package _global_
# DDP with a 4-bit all-reduce of the gradients.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: quantized
