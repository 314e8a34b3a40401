# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/cifar10/slowmo_sgp
  - /experiment/cifar10_small_network/_base

optimizer:
  lr: 0.8
