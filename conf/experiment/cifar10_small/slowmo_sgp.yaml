# @package _global_
# SlowMo over SGP.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: slowmo_sgp

strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.5
