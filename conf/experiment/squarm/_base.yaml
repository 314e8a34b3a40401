# @package _global_
# SQuARM-SGD on CIFAR-10: ResNet-20 on 8 workers in a ring, 5 steps between syncs, the signs of the top 1 % of each
# tensor. These settings have not been checked against the paper.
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
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
schedule:
  warmup_epochs: 5
  drops: [0.5, 0.75]
  factor: 0.2
machines:  # not checked against the paper; other clusters keep these workers and global batch, see docs/recipes/tables.md
  workers: 8
  batch: 256  # global batch size, in images
  num_nodes: 1
  devices: 8
  precision: 32-true
trainer:
  max_epochs: 300
paper:
  title: "SQuARM-SGD: Communication-Efficient Momentum SGD for Decentralized Optimization"
  arxiv: "2005.07041"
  table: null
  value: null
  unit: "% test accuracy"
  data: {classes: 10, training_images: 50000, test_images: 10000, pixels: original}
  norm_batch: 32  # images per BatchNorm
  unstated: ["all settings, which are as others report them"]
  tunable:  # the settings that may be tuned without a deviation
    optimizer: {lr: any, momentum: any, weight_decay: any}
    strategy: {algorithm: {consensus_step: any}}
