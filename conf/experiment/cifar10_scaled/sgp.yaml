# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - cifar10_scaled/_base
  - override /strategy: sgp

optimizer:
  lr: 0.32  # Local SGD's; not tuned for this row
