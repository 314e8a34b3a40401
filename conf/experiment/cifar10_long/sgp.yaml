# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: sgp
