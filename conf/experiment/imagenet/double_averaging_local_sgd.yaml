# @package _global_
# Double averaging (Yu et al., 2019a, https://arxiv.org/abs/1905.03817): over Local SGD, parameters and momentum buffers
# are averaged every 12 steps. This is SlowMo without slow momentum and with averaged inner buffers.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: slowmo

strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.0
    inner_buffers: average
paper:
  table: comparison with double averaging
  row: ImageNet, Local SGD with double averaging
  value: 72.04
