# @package _global_
# The lean preset, for comparison.
defaults:
  - /experiment/mnist_apmsqueeze/_base
  - override /strategy: lean

optimizer:
  lr: 0.016  # Adam's: lean is meant to need no tuning of its own
