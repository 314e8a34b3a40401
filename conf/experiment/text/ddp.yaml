# @package _global_
# DistributedDataParallel: an unsharded model on each process, gradients all-reduced at every step.
defaults:
  - /experiment/text/_base
  - override /strategy: ddp
