# @package _global_
# APMSqueeze: Adam, and after its warm-up one bit per element of the momentum.
defaults:
  - /experiment/cifar10_long/_adam
  - override /strategy: apmsqueeze
