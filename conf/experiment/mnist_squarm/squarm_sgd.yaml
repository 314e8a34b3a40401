# @package _global_
# SQuARM-SGD: as SPARQ-SGD, with Nesterov momentum.
defaults:
  - /experiment/mnist_squarm/_base
  - override /strategy: squarm_sgd

optimizer:
  lr: 0.04
