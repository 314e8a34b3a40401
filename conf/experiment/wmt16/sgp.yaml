# @package _global_
# SGP over Adam: gossip with one node at every step.
defaults:
  - /experiment/wmt16/_base
  - override /strategy: sgp

strategy:
  processes_per_worker: all
paper:
  row: WMT'16 En-De, SGP
  value: 26.92
