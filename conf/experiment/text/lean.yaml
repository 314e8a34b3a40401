# @package _global_
# The lean preset: IsoLoCo with 3-bit quantization and overlapped communication.
defaults:
  - text/_base
  - override /strategy: lean
