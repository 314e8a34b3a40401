# @package _global_
# SlowMo over Local Adam.
defaults:
  - /experiment/multi30k/_base
  - override /strategy: slowmo

strategy:
  algorithm:
    sync_every: 12
    slow_momentum: 0.2  # a low value suits few workers
