# @package _global_
# CHOCO-SGD, Table 1: CIFAR-10, ResNet-20 on 8 workers in a ring, batch size 128 per worker, 300 epochs, 5 warm-up
# epochs, learning rate x0.1 at epochs 150 and 225. The paper tests each worker's model, as test/own_accuracy does.
# The learning rate, the shortcuts and QSGD's levels follow the authors' code: github.com/epfml/ChocoSGD, dl_code.
defaults:
  - override /data: cifar10
  - override /model: resnet20
  - override /schedule: milestones
  - override /trainer: paper
  - override /callbacks: weights  # or checkpoint, so that a run can resume outside SLURM too

data:
  batch_size: auto  # this process's share of machines.batch
model:
  decay_norms: false
  network:
    projection: true
optimizer:
  lr: 1.6
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
schedule:
  warmup_epochs: 5
  warmup_from: 0.0625  # 0.1
  drops: [0.5, 0.75]  # epochs 150 and 225 of 300
machines:  # the paper's setup; other clusters keep its workers and global batch, see docs/recipes/tables.md
  workers: 8
  batch: 1024  # global batch size, in images
  num_nodes: 1
  devices: 8
  precision: 32-true
trainer:
  max_epochs: 300
paper:
  title: "Decentralized Deep Learning with Arbitrary Communication Compression"
  arxiv: "1907.09356"
  table: Table 1
  unit: "% test accuracy"
  metric: test/own_accuracy  # the figure is of each worker's own model
  data: {classes: 10, training_images: 50000, test_images: 10000, pixels: original}
  norm_batch: 128  # images per BatchNorm
  unstated:
    - learning rate and weight decay (tuned for each row; here 1.6 and 1e-4 where nothing else is said, as in the authors' all-reduce and sign examples)
    - augmentation (here crops of padded images, and flips)
    - consensus step (tuned for each row; here from suggest_consensus_step where nothing else is said)
  tunable:  # the unstated settings that have a key, with the values that are no deviation
    optimizer: {lr: any, weight_decay: any}
    strategy: {algorithm: {consensus_step: any}}
    data: {crop: any, flip: any}
