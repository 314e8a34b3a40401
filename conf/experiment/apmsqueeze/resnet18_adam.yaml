# @package _global_
# Baseline: Adam with all-reduced gradients.
defaults:
  - /experiment/apmsqueeze/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
paper:
  row: ResNet-18, Adam
