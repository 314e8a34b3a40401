# @package _global_
# Handwritten digits in seconds: four workers, a small dense network. Not a row of any paper.
defaults:
  - override /data: digits
  - override /model: mlp
  - override /schedule: cosine
  - override /trainer: cpu

data:
  batch_size: 16  # global batch size 64
optimizer:
  lr: 0.1
trainer:
  devices: 4
  max_epochs: 10
