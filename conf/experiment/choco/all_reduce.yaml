# @package _global_
# Baseline: gradients are all-reduced at every step.
defaults:
  - /experiment/choco/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
paper:
  row: all-reduce
  value: 92.64
