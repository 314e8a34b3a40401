# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: sgp

paper:
  row: ImageNet, SGP
  value: 75.15
