# @package _global_
# QPRSGD on CIFAR-10. The settings are this project's choice, not checked against the paper. Its abstract reports 90 %
# less communication, which corresponds to 3 bits instead of 32 at the same number of steps.
defaults:
  - override /data: cifar10
  - override /model: resnet20
  - override /schedule: milestones
  - override /trainer: paper
  - override /callbacks: weights  # or checkpoint, so that a run can resume outside SLURM too

data:
  batch_size: auto  # this process's share of machines.batch
optimizer:
  lr: 0.1
  momentum: 0.0  # the abstract names plain SGD
  nesterov: false
  weight_decay: 1.0e-4
schedule:
  drops: [0.5, 0.75]
strategy:
  algorithm:
    sync_every: 12
machines:  # not checked against the paper; other clusters keep these workers and global batch, see docs/recipes/tables.md
  workers: 8
  batch: 256  # global batch size, in images
  num_nodes: 1
  devices: 8
  precision: 32-true
trainer:
  max_epochs: 200
paper:
  title: "On the Convergence of Quantized Parallel Restarted SGD for Central Server Free Distributed Training"
  arxiv: "2004.09125"
  table: null
  value: null
  unit: "% test accuracy"
  data: {classes: 10, training_images: 50000, test_images: 10000, pixels: original}
  norm_batch: 32  # images per BatchNorm
  unstated: [all settings]
  tunable:  # the settings that may be tuned without a deviation
    optimizer: {lr: any, weight_decay: any}
