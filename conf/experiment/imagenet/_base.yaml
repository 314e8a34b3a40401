# @package _global_
# SlowMo, Table 1, ImageNet: ResNet-50 on 32 nodes of 8 GPUs, 8,192 images in a step, 90 epochs, warm-up over 5, a tenth
# of the rate from epochs 30, 60 and 80 on. A node is one worker: its GPUs average their gradients.
defaults:
  - override /data: imagenet
  - override /model: resnet50
  - override /schedule: milestones
  - override /trainer: paper
  - override /callbacks: weights  # or checkpoint, from which a run that is broken off goes on

data:
  batch_size: auto  # of machines.batch
optimizer:
  lr: 3.2  # 0.1 for 256 images, as in Goyal et al.
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
schedule:
  warmup_epochs: 5
  warmup_from: 0.03125  # the rate for 256 images
  drops: [0.333334, 0.666667, 0.888889]  # epochs 30, 60 and 80 of 90
strategy:
  processes_per_worker: all
machines:  # the paper's; others share the same workers and steps, see recipes/README.md
  workers: 32
  batch: 8192  # images in a step
  num_nodes: 32
  devices: 8
  precision: 32-true
trainer:
  max_epochs: 90
  log_every_n_steps: 50
paper:
  title: "SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum"
  arxiv: "1910.00643"
  table: Table 1
  unit: "% validation accuracy"
  unstated:
    - learning rate, inner momentum and weight decay (here those of the SGP authors' code)
    - augmentation (here crops of any size, and flips)
    - first weights (here the last norm of a residual block begins at 0, as in the SGP authors' code and Goyal et al.)
    - slow momentum (tuned for each row, from 0.4 to 0.8; here 0.7 over Local SGD, else 0.6)
    - statistics of BatchNorm in evaluation (here their mean over the workers)
