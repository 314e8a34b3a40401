# @package _global_
# OSGP: SGP whose communication overlaps with the next step.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: osgp

optimizer:
  lr: 0.32
