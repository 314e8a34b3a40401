# @package _global_
# Adam for 15 % of the steps, as DeepSpeed recommends; then one bit per element of the momentum.
defaults:
  - /experiment/mnist_apmsqueeze/_base
  - override /strategy: apmsqueeze

optimizer:
  lr: 0.016
strategy:
  algorithm:
    warmup_steps: 70
