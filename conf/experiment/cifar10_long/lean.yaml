# @package _global_
# The lean preset: local steps, and a 3-bit all-reduce that overlaps with training.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: lean
