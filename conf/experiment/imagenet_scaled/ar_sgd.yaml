# @package _global_
# AR-SGD: gradients are all-reduced at every step.
defaults:
  - /experiment/imagenet_scaled/_base
  - override /strategy: allreduce

optimizer:
  lr: 0.32
strategy:
  use_ddp: true
