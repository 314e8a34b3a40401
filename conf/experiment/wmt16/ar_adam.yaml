# @package _global_
# Adam with gradients all-reduced over all GPUs at every step.
defaults:
  - wmt16/_base
  - override /strategy: allreduce

paper:
  row: WMT'16 En-De, AR-Adam
  value: 27.17
