# @package _global_
# D-PSGD with momentum: the whole model to both neighbours at every step.
defaults:
  - /experiment/mnist_squarm/_base
  - override /strategy: dpsgd

optimizer:
  lr: 0.2
strategy:
  algorithm:
    order: adapt_then_combine  # as in the compressed rows
