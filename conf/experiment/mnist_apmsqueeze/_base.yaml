# @package _global_
# APMSqueeze's claim: Adam's convergence per epoch, at a fraction of the bytes.
defaults:
  - /experiment/_mnist
  - override /optimizer: adam

schedule:
  warmup_epochs: 0.1
