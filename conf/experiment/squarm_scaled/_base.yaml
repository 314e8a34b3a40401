# @package _global_
# The claims of CHOCO-SGD and SQuARM-SGD at small scale: a ring of eight workers trains a small CNN for long enough
# that the top 1 % mix. The optimizer and the schedule follow choco/top_1, and nothing was tuned.
defaults:
  - override /data: cifar10
  - override /model: strided_cnn
  - override /schedule: milestones
  - override /trainer: simulated

data:
  batch_size: 16  # global batch size 128
model:
  decay_norms: false
optimizer:
  lr: 0.14  # CHOCO-SGD's 1.13 for 1,024 images, in proportion to the batch
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  fused: true
schedule:
  warmup_epochs: 0.25  # a sixtieth of the run
  warmup_from: 0.0885
  drops: [0.5, 0.75]
trainer:
  devices: 8  # the number of workers
  max_epochs: 15  # 5,850 steps, a tenth of the table squarm
  check_val_every_n_epoch: 1
  log_every_n_steps: 30
callbacks:
  native_convolutions:
    _target_: recipes.training.callbacks.NativeConvolutions
