# @package _global_
# OSGP with SlowMo. Each worker's momentum is maintained.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: slowmo_osgp

optimizer:
  lr: 0.64
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.7
    inner_buffers: maintain
