# @package _global_
# SGP with SlowMo.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: slowmo_sgp

strategy:
  algorithm:
    sync_every: 48
    slow_momentum: 0.6  # not stated for this row: tuned from 0.4 to 0.8
paper:
  row: ImageNet, SGP with SlowMo
  value: 75.73
