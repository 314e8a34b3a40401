# @package _global_
# APMSqueeze on CIFAR-10 with ResNet-18. The settings are this project's choice, not checked against the paper.
defaults:
  - override /data: cifar10
  - override /model: resnet18
  - override /optimizer: adam
  - override /schedule: milestones
  - override /trainer: paper
  - override /callbacks: weights  # or checkpoint, so that a run can resume outside SLURM too

data:
  batch_size: auto  # this process's share of machines.batch
optimizer:
  lr: 1.0e-3
schedule:
  warmup_epochs: 0
  drops: [0.5]
machines:  # not checked against the paper; other clusters keep these workers and global batch, see docs/recipes/tables.md
  workers: 8
  batch: 1024  # global batch size, in images
  num_nodes: 1
  devices: 8
  precision: 32-true
trainer:
  max_epochs: 200
paper:
  title: "APMSqueeze: A Communication Efficient Adam-Preconditioned Momentum SGD Algorithm"
  arxiv: "2008.11343"
  table: null
  value: null
  unit: "% test accuracy"
  data: {classes: 10, training_images: 50000, test_images: 10000, pixels: original}
  norm_batch: 128  # images per BatchNorm
  unstated: [all settings]
  tunable:  # the settings that may be tuned without a deviation
    optimizer: {lr: any, weight_decay: any}
