# Weights & Biases. Offline, no account is needed: wandb/ in the run's folder is complete, and `wandb sync` uploads it.
# Online: logger.wandb.offline=false, or WANDB_MODE=online. W&B's environment variables replace the defaults below.
defaults:
  - _self_  # first, so that it is the module's self.logger
  - csv

wandb:
  _target_: lightning.pytorch.loggers.WandbLogger
  project: ${oc.env:WANDB_PROJECT,lightning-slowmo}
  save_dir: ${oc.env:WANDB_DIR,${run.folder}}
  offline: ${oc.select:run.wandb_offline.${oc.env:WANDB_MODE,offline},true}
  name: null  # null: the row, the swept values and the seed
  group: ${sweep_name}  # null: the sweep's folder, or the table of slowmo-reproduce
  tags: ["${run.strategy}", "${run.data}", "${run.model}"]
