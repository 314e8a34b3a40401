# @package _global_
# SlowMo's Table 1 in the paper's regime, in which the network fits its training images: 200 epochs of a subset of
# CIFAR-10, with 300 slow updates. The momentum, warm-up and drops are those of cifar10/_base.
# Hyperparameters are selected on the other training images, see recipes/results/papers/README.md.
defaults:
  - override /data: cifar10
  - override /model: strided_cnn
  - override /schedule: milestones
  - override /trainer: simulated

data:
  batch_size: 8  # global batch size 128
  held_out: 47696  # leaves 2,304 training images, which are 18 steps
  crop: 0  # only flips, so that the small network can fit the images
optimizer:
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  fused: true
schedule:
  warmup_epochs: 5
  warmup_from: 0.0625
  drops: [0.5, 0.75, 0.875]
trainer:
  devices: 16  # the number of workers
  max_epochs: 200
  check_val_every_n_epoch: 25
  log_every_n_steps: 18
callbacks:
  native_convolutions:
    _target_: recipes.training.callbacks.NativeConvolutions
