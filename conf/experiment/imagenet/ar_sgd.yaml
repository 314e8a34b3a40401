# @package _global_
# AR-SGD: gradients are all-reduced at every step.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
paper:
  row: ImageNet, AR-SGD
  value: 76.00
