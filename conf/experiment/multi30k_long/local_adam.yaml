# @package _global_
# Local Adam: the parameters are averaged every 12 steps.
defaults:
  - /experiment/multi30k_long/_base
  - override /strategy: local_sgd

optimizer:
  lr: 0.017
strategy:
  algorithm:
    sync_every: 12
