# @package _global_
# SlowMo over SGP over Adam; each worker's moments are maintained.
defaults:
  - /experiment/wmt16/_base
  - override /strategy: slowmo_sgp

strategy:
  processes_per_worker: all
  algorithm:
    sync_every: 48
    slow_momentum: 0.5  # the paper tuned 0.4 to 0.8 and does not say which; FairScale uses 0.5 for 8 nodes
    inner_buffers: maintain
paper:
  row: WMT'16 En-De, SGP with SlowMo
  value: 27.84
