# @package _global_
# OSGP: SGP whose communication overlaps with the next step.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: osgp

paper:
  row: ImageNet, OSGP
  value: 74.96
