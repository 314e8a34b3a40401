# @package _global_
# The lean preset, at the learning rate of the all-reduce row.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: lean

optimizer:
  lr: 0.08
