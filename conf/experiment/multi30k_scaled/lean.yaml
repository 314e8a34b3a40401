# @package _global_
# The lean preset, at the learning rate of the all-reduce row.
defaults:
  - /experiment/multi30k_scaled/_base
  - override /strategy: lean

optimizer:
  lr: 0.01
