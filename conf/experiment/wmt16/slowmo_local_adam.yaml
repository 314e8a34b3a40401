# @package _global_
# SlowMo over Local Adam; each worker's moments are maintained.
defaults:
  - /experiment/wmt16/_base
  - override /strategy: slowmo

strategy:
  processes_per_worker: all
  algorithm:
    sync_every: 12
    slow_momentum: 0.5  # the paper tuned 0.4 to 0.8 and does not say which; FairScale uses 0.5 for 8 nodes
    inner_buffers: maintain
paper:
  row: WMT'16 En-De, Local Adam with SlowMo
  value: 27.14
