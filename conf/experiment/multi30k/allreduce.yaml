# @package _global_
# Baseline: Adam with gradients all-reduced at every step.
defaults:
  - multi30k/_base
  - override /strategy: allreduce
