# @package _global_
# SlowMo over SGP over Adam. The period is 12 instead of the paper's 48, for 300 slow updates.
defaults:
  - /experiment/multi30k_long/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.02
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: null  # the default: it rises to 0.5 within 100 slow updates
    inner_buffers: maintain
