# @package _global_
# Parallel restarted SGD: full-precision averages.
defaults:
  - /experiment/mnist_qprsgd/_base
  - override /strategy: local_sgd

optimizer:
  lr: 0.4
