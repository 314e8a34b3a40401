# @package _global_
# The protocol of SlowMo's Table 1 on ImageNet, as in imagenet/_base: 32 workers, Nesterov momentum, a warm-up over 5/90
# of the steps, and drops of the learning rate after 30/90, 60/90 and 80/90. The data are Tiny ImageNet's 200 classes,
# and the network, the crops, the batch and the number of steps are smaller.
# Hyperparameters are selected on held-out training images, see recipes/results/papers/README.md.
defaults:
  - override /data: imagenet
  - override /model: strided_cnn
  - override /schedule: milestones
  - override /trainer: simulated

data:
  root: data/tiny-imagenet/tiny-imagenet-200
  cache: ${oc.env:XDG_CACHE_HOME,${oc.env:HOME,.}/.cache}/lightning-slowmo
  batch_size: 8
  test_batch_size: 500
  size: 32
  resize: 36
model:
  network:
    classes: 200
optimizer:
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  fused: true
schedule:
  warmup_epochs: 0.307  # 120 steps
  warmup_from: 0.03125
  drops: [0.3333333, 0.6666666, 0.8888888]
trainer:
  devices: 32  # the number of workers
  max_epochs: -1
  max_steps: 2160  # 45 periods of 48 steps, so that each drop follows a slow update
  check_val_every_n_epoch: null
  val_check_interval: 240
  log_every_n_steps: 12  # often enough for the report to show the warm-up
callbacks:
  native_convolutions:
    _target_: recipes.training.callbacks.NativeConvolutions
