# @package _global_
# The lean preset: IsoLoCo with 3-bit quantization and overlapped communication.
defaults:
  - multi30k/_base
  - override /strategy: lean
