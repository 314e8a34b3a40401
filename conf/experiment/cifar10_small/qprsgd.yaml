# @package _global_
# QPRSGD: local steps, then an all-reduce of pseudo-gradients quantized to 4 bits.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: qprsgd
