# @package _global_
# Adam with all-reduced gradients.
defaults:
  - /experiment/mnist_apmsqueeze/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
optimizer:
  lr: 0.016
