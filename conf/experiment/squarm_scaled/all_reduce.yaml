# @package _global_
# Baseline: gradients are all-reduced at every step.
defaults:
  - /experiment/squarm_scaled/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true
