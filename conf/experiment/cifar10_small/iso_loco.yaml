# @package _global_
# IsoLoCo with a sync every 4 steps and 4-bit quantization: more syncs than the other rows, but fewer bytes.
defaults:
  - /experiment/cifar10_small/_base
  - override /strategy: iso_loco
