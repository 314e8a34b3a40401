# @package _global_
# Parallel SGD: gradients are all-reduced at every step.
defaults:
  - /experiment/mnist_qprsgd/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
optimizer:
  lr: 0.4
