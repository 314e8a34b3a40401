# @package _global_
# QPRSGD with quantized gossip on a ring.
defaults:
  - /experiment/mnist_qprsgd/_base
  - override /strategy: qprsgd_gossip

optimizer:
  lr: 0.4
strategy:
  algorithm:
    compressor:
      bits: 3
