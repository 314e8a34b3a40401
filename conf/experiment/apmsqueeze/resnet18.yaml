# @package _global_
# Adam for 15 % of the steps, then compressed momentum.
defaults:
  - /experiment/apmsqueeze/_base
  - override /strategy: apmsqueeze

strategy:
  algorithm:
    warmup_steps: 1440  # 30 of 200 epochs with 8 workers
paper:
  row: ResNet-18, APMSqueeze
