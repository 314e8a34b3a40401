# @package _global_
# OSGP with SlowMo.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: slowmo_osgp

optimizer:
  lr: 0.16
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.7
