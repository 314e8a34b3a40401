# @package _global_
# DistributedDataParallel: an unsharded model on each process, gradients all-reduced at every step.
defaults:
  - text/_base
  - override /strategy: ddp
