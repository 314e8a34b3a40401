# @package _global_
# SGP with SlowMo.
defaults:
  - cifar10_scaled/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.32  # Local SGD's; not tuned for this row
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.5
