# @package _global_
# What each preset costs at the end of training: eight workers train a small ResNet for 16 epochs. Each preset has its
# defaults and the learning rate of all-reduce, as after a change of the strategy's flag alone.
defaults:
  - override /data: cifar10
  - override /model: strided_resnet
  - override /schedule: cosine
  - override /trainer: simulated

data:
  batch_size: 32  # global batch size 256
  crop: 2
optimizer:
  lr: 0.4  # the best for all-reduce on held-out images
  weight_decay: 5.0e-4
  fused: true
trainer:
  devices: 8  # the number of workers
  max_epochs: 16
  check_val_every_n_epoch: 2
  log_every_n_steps: 15
