# @package _global_
# AR-SGD: gradients are all-reduced at every step.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
paper:
  row: CIFAR-10, AR-SGD
  value: 92.66
