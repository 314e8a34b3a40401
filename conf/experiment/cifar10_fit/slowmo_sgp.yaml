# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/cifar10_fit/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.08
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.4
