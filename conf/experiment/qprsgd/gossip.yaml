# @package _global_
# Quantized pseudo-gradients are sent to both neighbours on a ring.
defaults:
  - /experiment/qprsgd/_base
  - override /strategy: qprsgd_gossip

strategy:
  algorithm:
    compressor:
      bits: 3
paper:
  row: gossip
