# @package _global_
# Local Adam: the nodes' parameters are averaged every 12 steps.
defaults:
  - /experiment/wmt16/_base
  - override /strategy: local_sgd

strategy:
  processes_per_worker: all
  algorithm:
    sync_every: 12
paper:
  row: WMT'16 En-De, Local Adam
  value: 26.62
