# @package _global_
defaults:
  - override /trainer: ddp

seed: 7
optimized_metric: val/acc
