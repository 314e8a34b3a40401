# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/imagenet_scaled/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.16
strategy:
  algorithm:
    sync_every: 48
    slow_momentum: 0.6
