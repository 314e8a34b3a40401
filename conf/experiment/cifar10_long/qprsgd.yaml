# @package _global_
# QPRSGD: local steps, and a quantized ring all-reduce.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: qprsgd
