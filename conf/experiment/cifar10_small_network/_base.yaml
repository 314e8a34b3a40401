# @package _global_
# Follows a row of cifar10/, and replaces only its ResNet-18, by the network of cifar10_scaled. The workers, the batch,
# the epochs, the schedule, the periods and the slow momentum stay the paper's.
# The learning rates are selected on held-out training images, see recipes/results/papers/README.md.
defaults:
  - override /model: strided_cnn
  - override /trainer: simulated
  - override /callbacks: default

trainer:
  check_val_every_n_epoch: 10
  log_every_n_steps: 12
paper: null  # its figures are of another network
