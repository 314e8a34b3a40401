# @package _global_
# OSGP: SGP whose communication overlaps with the next step.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: osgp

paper:
  row: CIFAR-10, OSGP
  value: 93.17
