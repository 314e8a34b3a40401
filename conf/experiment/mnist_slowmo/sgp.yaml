# @package _global_
# SGP.
defaults:
  - /experiment/mnist_slowmo/_base
  - override /strategy: sgp

optimizer:
  lr: 0.2
