# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - /experiment/cifar10/sgp
  - /experiment/cifar10_small_network/_base

optimizer:
  lr: 0.4
