# @package _global_
# Baseline: gradients are all-reduced at every step.
defaults:
  - choco/_base
  - override /strategy: allreduce

paper:
  row: all-reduce
  value: 92.64
