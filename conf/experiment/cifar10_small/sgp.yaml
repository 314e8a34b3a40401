# @package _global_
# SGP.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: sgp
