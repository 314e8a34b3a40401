# @package _global_
# SlowMo over local steps.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: slowmo

strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.5
