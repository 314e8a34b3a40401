# @package _global_
# Double averaging over Local SGD: parameters and momentum buffers are averaged every 12 steps.
defaults:
  - /experiment/imagenet_scaled/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.32
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.0
    inner_buffers: average
