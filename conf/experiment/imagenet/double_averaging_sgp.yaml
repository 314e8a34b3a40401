# @package _global_
# Double averaging (Yu et al., 2019a, https://arxiv.org/abs/1905.03817): over SGP, parameters and momentum buffers
# are averaged every 48 steps. This is SlowMo without slow momentum and with averaged inner buffers.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: slowmo_sgp

strategy:
  algorithm:
    sync_every: 48  # not stated for this row
    slow_momentum: 0.0
    inner_buffers: average
paper:
  table: comparison with double averaging
  row: ImageNet, SGP with double averaging
  value: 75.54
