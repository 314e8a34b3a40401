# @package _global_
# Adam on all-reduced gradients: the baseline of apmsqueeze.
defaults:
  - /experiment/cifar10_long/_adam
  - override /strategy: allreduce

strategy:
  use_ddp: true
