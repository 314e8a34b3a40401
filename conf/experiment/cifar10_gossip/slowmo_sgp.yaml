# @package _global_
# SGP with SlowMo. Each worker's momentum is maintained, as in the authors' released code.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.01
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.6
    inner_buffers: maintain
