# @package _global_
# SlowMo over Local SGD.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: slowmo
