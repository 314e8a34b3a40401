# @package _global_
# Parallel SGD: gradients are all-reduced at every step.
defaults:
  - mnist_qprsgd/_base
  - override /strategy: allreduce

optimizer:
  lr: 0.4
