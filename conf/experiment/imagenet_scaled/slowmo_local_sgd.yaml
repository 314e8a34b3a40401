# @package _global_
# Local SGD with SlowMo.
defaults:
  - /experiment/imagenet_scaled/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.08
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.7
