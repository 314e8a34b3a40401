# @package _global_
# CIFAR-10 in minutes on a laptop: a small network, eight workers with one thread each. Not a row of any paper.
defaults:
  - override /data: cifar10
  - override /model: small_cnn
  - override /schedule: cosine
  - override /trainer: cpu

data:
  batch_size: 32  # global batch size 256
  crop: 2
model:
  label_smoothing: 0.1
  decay_norms: false
  channels_last: true  # twice as fast on a CPU
optimizer:
  lr: 0.1
  weight_decay: 5.0e-4
trainer:
  devices: 8
  max_epochs: 10
