# As `checkpoint`, plus the weights of the last five epochs, for `slowmo-evaluate RUN --average 5`.
defaults:
  - default
  - _self_
  - checkpoint  # saved second, so that it records which epochs are kept

epochs:
  _target_: lightning.pytorch.callbacks.ModelCheckpoint
  dirpath: ${run.folder}/checkpoints
  filename: epoch_{epoch:03d}
  auto_insert_metric_name: false
  save_weights_only: true
  save_top_k: 5  # number of epochs to keep
  monitor: step
  mode: max
  every_n_epochs: 1
  enable_version_counter: false
