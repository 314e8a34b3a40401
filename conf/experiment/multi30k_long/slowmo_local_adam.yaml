# @package _global_
# SlowMo over Local Adam, as strategy="slowmo" does it. Each worker's moments are maintained.
defaults:
  - /experiment/multi30k_long/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.02
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: null  # the default: it rises to 0.5 within 100 slow updates
    inner_buffers: maintain
