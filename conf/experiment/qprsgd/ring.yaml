# @package _global_
# Ring all-reduce of quantized pseudo-gradients.
defaults:
  - /experiment/qprsgd/_base
  - override /strategy: qprsgd

strategy:
  algorithm:
    compressor:
      bits: 3
paper:
  row: ring all-reduce
