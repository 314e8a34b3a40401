# @package _global_
# multi30k_scaled with three times the steps, so that a run has 300 slow updates, and two thirds of the batch.
# Each row's hyperparameters were selected on the validation set, see recipes/results/papers/README.md.
defaults:
  - /experiment/multi30k_scaled/_base

data:
  max_tokens: 128
trainer:
  max_steps: 3600
  val_check_interval: 900
