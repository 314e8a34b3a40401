# @package _global_
# The protocol of SlowMo's Table 1 on CIFAR-10, as in cifar10/_base: 32 workers, 2,400 steps, Nesterov momentum, a
# warm-up over 2.5 % of the steps, and three drops of the learning rate. Only the network and the batch are smaller.
# Hyperparameters are selected on held-out training images, see recipes/results/papers/README.md.
defaults:
  - override /data: cifar10
  - override /model: strided_cnn
  - override /schedule: milestones
  - override /trainer: simulated

data:
  batch_size: 8
optimizer:
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  fused: true
schedule:
  warmup_epochs: 0.31  # 60 steps
  warmup_from: 0.0625
  drops: [0.5, 0.75, 0.875]
trainer:
  devices: 32  # the number of workers
  max_epochs: -1
  max_steps: 2400
  check_val_every_n_epoch: null
  val_check_interval: 240
  log_every_n_steps: 12  # often enough for the report to show the warm-up
callbacks:
  native_convolutions:
    _target_: recipes.training.callbacks.NativeConvolutions
