# @package _global_
# Baseline: Adam with gradients all-reduced at every step.
defaults:
  - /experiment/multi30k/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
