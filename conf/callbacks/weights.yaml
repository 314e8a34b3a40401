# As `default`, but checkpoints/weights.ckpt is also written after every epoch, so that an interrupted run leaves it.
# It can be evaluated but not resumed from; callbacks=checkpoint allows both.
defaults:
  - default

weights:
  _target_: lightning.pytorch.callbacks.ModelCheckpoint
  dirpath: ${run.folder}/checkpoints
  filename: weights
  save_weights_only: true
  save_top_k: 1
  monitor: null
  every_n_epochs: 1
  enable_version_counter: false
