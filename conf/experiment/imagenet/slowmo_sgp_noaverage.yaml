# @package _global_
# SGP with SlowMo, without the exact average before the slow update: the workers only gossip.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: slowmo_sgp

strategy:
  algorithm:
    sync_every: 48
    slow_momentum: 0.6  # as stated
    average: false
paper:
  table: text on the no-average variant
  row: ImageNet, SGP-SlowMo-noaverage
  value: 75.78
