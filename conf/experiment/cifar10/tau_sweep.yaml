# @package _global_
# Effect of the sync interval on Local SGD with and without SlowMo, on the task of SlowMo's Table 1. Not a row of any
# paper. This experiment is a sweep over hydra.sweeper.params.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: slowmo

hydra:
  mode: MULTIRUN
  sweeper:
    params:
      strategy: local_sgd,slowmo
      strategy.algorithm.sync_every: 6,12,24,48,96
sweep_name: tau_sweep
paper: null
