best:
  _target_: lightning.pytorch.callbacks.ModelCheckpoint
  dirpath: ${paths.output_dir}/checkpoints
  monitor: val/loss
  save_top_k: -1
  save_last: true
stop:
  _target_: lightning.pytorch.callbacks.EarlyStopping
  monitor: val/loss
  patience: 50
