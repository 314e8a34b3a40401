# @package _global_
# SlowMo over SGP without the average before the slow update: each node keeps its own slow momentum.
defaults:
  - /experiment/wmt16/_base
  - override /strategy: slowmo_sgp

strategy:
  processes_per_worker: all
  algorithm:
    sync_every: 48
    slow_momentum: 0.6
    inner_buffers: maintain
    average: false
metric: val/nll
mode: min
paper:
  table: text on the no-average variant
  unit: validation NLL
  row: WMT'16 En-De, SGP-SlowMo-noaverage
  value: 2.11
