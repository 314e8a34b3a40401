# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/mnist_slowmo/_base
  - override /strategy: slowmo_sgp

optimizer:
  lr: 0.1
strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.6  # the middle of the paper's range
