# @package _global_
# Adam with all-reduced gradients.
defaults:
  - mnist_apmsqueeze/_base
  - override /strategy: allreduce

optimizer:
  lr: 0.016
