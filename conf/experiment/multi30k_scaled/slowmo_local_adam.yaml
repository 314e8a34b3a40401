# @package _global_
# SlowMo over Local Adam; each worker's moments are maintained.
defaults:
  - /experiment/multi30k_scaled/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.01
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.4
    inner_buffers: maintain
