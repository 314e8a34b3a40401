# @package _global_
# DistributedDataParallel: gradients are all-reduced at every step.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: ddp

optimizer:
  lr: 0.2  # for the global batch size
