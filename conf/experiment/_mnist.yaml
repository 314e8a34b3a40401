# @package _global_
# Common to the four MNIST tables: a 784-128-10 ReLU network, 32 images per worker, and simulated workers.
# Learning rates were selected on held-out training images, see recipes/results/papers/README.md.
defaults:
  - override /data: mnist
  - override /model: mlp
  - override /schedule: cosine
  - override /trainer: simulated

model:
  network:
    inputs: 784
    hidden: 128
trainer:
  accelerator: cpu
  devices: 8  # the number of workers
  max_epochs: 2
  check_val_every_n_epoch: null
  val_check_interval: 24
