# @package _global_
# QPRSGD's claim: 90 % less communication than parallel SGD, and a shorter time to a target on a slow link.
# Plain SGD and 12 local steps. Three bits instead of 32 are the claimed 90 %.
defaults:
  - /experiment/_mnist

optimizer:
  momentum: 0.0
  nesterov: false
schedule:
  warmup_epochs: 0.1
