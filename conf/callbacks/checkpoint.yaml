# As `default`, plus a resumable checkpoint after every epoch: checkpoints/last.ckpt, with the averaged model.
defaults:
  - default

checkpoint:
  _target_: lightning.pytorch.callbacks.ModelCheckpoint
  dirpath: ${run.folder}/checkpoints
  filename: last
  save_top_k: 1
  monitor: null
  every_n_epochs: 1
  enable_version_counter: false
