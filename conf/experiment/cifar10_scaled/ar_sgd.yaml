# @package _global_
# AR-SGD: gradients are all-reduced at every step.
defaults:
  - /experiment/cifar10_scaled/_base
  - override /strategy: allreduce

optimizer:
  lr: 0.08
strategy:
  use_ddp: true
