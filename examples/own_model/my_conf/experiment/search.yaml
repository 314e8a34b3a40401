# @package _global_
defaults:
  - override /model: null  # start from empty groups instead of the built-in model and data
  - override /data: null
  - override /strategy: slowmo
  - override /logger: wandb  # offline; logger.wandb.offline=false logs online
  - override /hydra/sweeper: optuna

model:
  _target_: my_project.Classifier
  lr: 0.05
data:
  _target_: my_project.Digits
trainer:
  devices: 2  # two worker processes
  max_epochs: 5
metric: val_acc
mode: max

hydra:  # what --multirun searches
  sweeper:
    n_trials: 4
    params:
      model.lr: tag(log, interval(0.003, 0.3))
