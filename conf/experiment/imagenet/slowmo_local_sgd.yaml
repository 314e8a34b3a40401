# @package _global_
# Local SGD with SlowMo.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: slowmo

strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.7  # not stated for this row: tuned from 0.4 to 0.8
paper:
  row: ImageNet, Local SGD with SlowMo
  value: 73.24
