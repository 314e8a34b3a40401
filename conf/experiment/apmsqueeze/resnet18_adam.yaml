# @package _global_
# Baseline: Adam with all-reduced gradients.
defaults:
  - apmsqueeze/_base
  - override /strategy: allreduce

paper:
  row: ResNet-18, Adam
