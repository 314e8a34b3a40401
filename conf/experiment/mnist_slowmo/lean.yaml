# @package _global_
# The lean preset, for comparison.
defaults:
  - /experiment/mnist_slowmo/_base
  - override /strategy: lean

optimizer:
  lr: 0.2  # SGP's: lean is meant to need no tuning of its own
