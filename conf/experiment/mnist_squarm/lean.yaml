# @package _global_
# The lean preset, for comparison. It all-reduces instead of gossiping.
defaults:
  - /experiment/mnist_squarm/_base
  - override /strategy: lean

optimizer:
  lr: 0.2  # D-PSGD's: lean is meant to need no tuning of its own
