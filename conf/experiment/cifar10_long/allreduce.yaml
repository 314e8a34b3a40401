# @package _global_
# SGD on all-reduced gradients.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true
