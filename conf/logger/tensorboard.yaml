# TensorBoard's event files: `tensorboard --logdir outputs`.
defaults:
  - _self_  # first, so that it is the module's self.logger
  - csv

tensorboard:
  _target_: lightning.pytorch.loggers.TensorBoardLogger
  save_dir: ${run.folder}
  name: tensorboard
  version: ""
  default_hp_metric: false
