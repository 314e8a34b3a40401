# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: slowmo_sgp

strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.6  # not stated for this row: tuned from 0.4 to 0.8
paper:
  row: CIFAR-10, SGP with SlowMo
  value: 94.32
