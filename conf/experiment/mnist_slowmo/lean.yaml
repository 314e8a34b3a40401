# @package _global_
# The lean preset, for comparison.
defaults:
  - mnist_slowmo/_base
  - override /strategy: lean

optimizer:
  lr: 0.1
