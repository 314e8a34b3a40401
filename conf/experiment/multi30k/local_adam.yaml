# @package _global_
# Local Adam: Local SGD over Adam.
defaults:
  - /experiment/multi30k/_base
  - override /strategy: local_sgd

strategy:
  algorithm:
    sync_every: 12
