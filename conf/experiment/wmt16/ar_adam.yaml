# @package _global_
# Adam with gradients all-reduced over all GPUs at every step.
defaults:
  - /experiment/wmt16/_base
  - override /strategy: allreduce

strategy:
  use_ddp: true  # on real processes, use Lightning's DDP, which overlaps with the backward pass
paper:
  row: WMT'16 En-De, AR-Adam
  value: 27.17
