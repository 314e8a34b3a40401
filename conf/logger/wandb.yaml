# Weights & Biases. Offline, no account is needed: wandb/ in the run's folder is complete, and `wandb sync` uploads it.
# Online: logger.wandb.offline=false.
defaults:
  - _self_  # first, so that it is the module's self.logger
  - csv

wandb:
  _target_: lightning.pytorch.loggers.WandbLogger
  project: lightning-slowmo
  save_dir: ${run.folder}
  offline: true
  name: null  # null: the row, the swept values and the seed
  group: ${sweep_name}  # null: the sweep's folder, or the table of slowmo-reproduce
  tags: ["${run.strategy}", "${run.data}", "${run.model}"]
