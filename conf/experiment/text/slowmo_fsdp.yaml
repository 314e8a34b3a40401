# @package _global_
# Two workers of two FSDP2 shards each, slow momentum between them.
defaults:
  - /experiment/text/_base
  - override /strategy: slowmo_fsdp

strategy:
  workers: 2
  algorithm:
    sync_every: 12
    slow_momentum: 0.5
