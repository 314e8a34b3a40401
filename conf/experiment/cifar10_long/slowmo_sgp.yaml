# @package _global_
# SlowMo over SGP.
defaults:
  - /experiment/cifar10_long/_base
  - override /strategy: slowmo_sgp
