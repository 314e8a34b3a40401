# @package _global_
# AR-Adam: gradients are all-reduced at every step.
defaults:
  - /experiment/multi30k_scaled/_base
  - override /strategy: allreduce

optimizer:
  lr: 0.01
strategy:
  use_ddp: true
