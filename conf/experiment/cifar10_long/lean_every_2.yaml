# @package _global_
# The lean preset with a period of two steps.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: lean

strategy:
  algorithm:
    sync_every: 2
