# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - /experiment/cifar10_fit/_base
  - override /strategy: sgp

optimizer:
  lr: 0.02
