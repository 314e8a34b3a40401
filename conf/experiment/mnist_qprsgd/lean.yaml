# @package _global_
# The lean preset, for comparison.
defaults:
  - /experiment/mnist_qprsgd/_base
  - override /strategy: lean

optimizer:
  lr: 0.4  # all-reduce's: lean is meant to need no tuning of its own
