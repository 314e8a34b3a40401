# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.02
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.6
