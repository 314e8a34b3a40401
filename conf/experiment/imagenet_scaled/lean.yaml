# @package _global_
# The lean preset, at the learning rate of the all-reduce row.
defaults:
  - /experiment/imagenet_scaled/_base
  - override /strategy: lean

optimizer:
  lr: 0.32
