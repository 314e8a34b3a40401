# @package _global_
# The lean preset, at the learning rate of the all-reduce row.
defaults:
  - multi30k_scaled/_base
  - override /strategy: lean

optimizer:
  lr: 0.01
