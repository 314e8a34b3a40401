wandb:
  _target_: lightning.pytorch.loggers.wandb.WandbLogger
  save_dir: ${paths.output_dir}
  offline: true
  id: null
  project: blobs
  tags: ${tags}
