# @package _global_
# DistributedDataParallel: gradients are all-reduced at every step.
defaults:
  - /experiment/digits/_base
  - override /strategy: ddp
