# @package _global_
# QPRSGD with a ring all-reduce of quantized pseudo-gradients.
defaults:
  - /experiment/mnist_qprsgd/_base
  - override /strategy: qprsgd

optimizer:
  lr: 0.4
strategy:
  algorithm:
    compressor:
      bits: 3
