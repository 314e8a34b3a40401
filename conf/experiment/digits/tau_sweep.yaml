# @package _global_
# Effect of the sync interval, with and without SlowMo. This experiment is a sweep over hydra.sweeper.params.
defaults:
  - /experiment/digits/_base
  - override /strategy: slowmo

hydra:
  mode: MULTIRUN
  sweeper:
    params:
      strategy: local_sgd,slowmo
      strategy.algorithm.sync_every: 1,4,12,24,48
sweep_name: tau_sweep
