# @package _global_
# SlowMo over SGP over Adam. The period is 12 instead of the paper's 48, for 300 slow updates.
defaults:
  - multi30k_long/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.01
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.4
    inner_buffers: maintain
