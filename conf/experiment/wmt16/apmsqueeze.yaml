# @package _global_
# APMSqueeze: Adam while its preconditioner warms up, then momentum of one bit a value.
defaults:
  - wmt16/_base
  - override /strategy: apmsqueeze

strategy:
  processes_per_worker: all
paper:
  title: "APMSqueeze: A Communication Efficient Adam-Preconditioned Momentum SGD Algorithm"
  arxiv: "2008.11343"
  table: null
  unstated: [all settings and figures of its experiments]  # they could not be read; those of SlowMo's are used
  row: transformer
  value: null
