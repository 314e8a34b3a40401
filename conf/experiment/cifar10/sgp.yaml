# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: sgp

paper:
  row: CIFAR-10, SGP
  value: 93.90
