# @package _global_
# Ring all-reduce of quantized pseudo-gradients.
defaults:
  - qprsgd/_base
  - override /strategy: qprsgd

strategy:
  algorithm:
    compressor:
      bits: 3
paper:
  row: ring all-reduce
