# A W&B sweep (not a Hydra config group) over the sync interval and the slow momentum.
#
#   wandb sweep --project lightning-slowmo conf/sweep/wandb.yaml      # prints the sweep's id
#   wandb agent ENTITY/lightning-slowmo/ID                            # on any number of machines
#
# Overrides common to all runs go into `command`; an agent appends one value of each parameter.
name: tau-beta
program: slowmo-train
method: grid
metric:  # on held-out training images, so that the test set does not influence the selection
  name: val/accuracy
  goal: maximize
parameters:
  strategy.algorithm.sync_every:
    values: [3, 6, 12, 24, 48]
  strategy.algorithm.slow_momentum:
    values: [0.0, 0.2, 0.4, 0.6, 0.8]
  seed:
    values: [1, 2, 3]
command:
  - ${env}
  - slowmo-train
  - strategy=slowmo
  - metric=val/accuracy
  - data.held_out=0.1
  - logger=wandb
  - logger.wandb.offline=false
  - sweep_name=tau-beta
  - ${args_no_hyphens}
