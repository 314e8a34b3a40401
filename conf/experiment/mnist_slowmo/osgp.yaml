# @package _global_
# OSGP.
defaults:
  - mnist_slowmo/_base
  - override /strategy: osgp

optimizer:
  lr: 0.2
