# @package _global_
# The lean preset, for comparison.
defaults:
  - mnist_apmsqueeze/_base
  - override /strategy: lean

optimizer:
  lr: 0.008
