# @package _global_
# Local SGD.
defaults:
  - /experiment/digits/_base
  - override /strategy: local_sgd

strategy:
  algorithm:
    sync_every: 12
