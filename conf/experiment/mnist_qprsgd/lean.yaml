# @package _global_
# The lean preset, for comparison.
defaults:
  - mnist_qprsgd/_base
  - override /strategy: lean

optimizer:
  lr: 0.4
