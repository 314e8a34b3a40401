# @package _global_
# Local SGD: the parameters are averaged every 12 steps.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: local_sgd

strategy:
  algorithm:
    sync_every: 12
paper:
  row: ImageNet, Local SGD
  value: 69.94
