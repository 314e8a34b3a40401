# @package _global_
# CHOCO-SGD: a compressed message at every step, without momentum.
defaults:
  - /experiment/mnist_squarm/_base
  - override /strategy: choco_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

optimizer:
  lr: 0.2
  momentum: 0.0
  nesterov: false
