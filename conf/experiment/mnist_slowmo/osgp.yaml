# @package _global_
# OSGP.
defaults:
  - /experiment/mnist_slowmo/_base
  - override /strategy: osgp

optimizer:
  lr: 0.2
