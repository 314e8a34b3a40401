# @package _global_
# SlowMo over Local Adam, with a constant slow momentum. Each worker's moments are maintained.
defaults:
  - multi30k_long/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.01
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.4
    inner_buffers: maintain
