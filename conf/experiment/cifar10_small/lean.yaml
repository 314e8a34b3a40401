# @package _global_
# The lean preset: IsoLoCo with 3-bit quantization and overlapped communication.
defaults:
  - cifar10_small/_base
  - override /strategy: lean
