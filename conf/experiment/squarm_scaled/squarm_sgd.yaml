# @package _global_
# SQuARM-SGD: the signs of the top 1 % of each tensor every five steps, if the model has changed enough.
defaults:
  - /experiment/squarm_scaled/_base
  - override /strategy: squarm_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

strategy:
  algorithm:
    consensus_step: 0.0375  # CHOCO-SGD's for the top 1 %; the authors' is unknown
    sync_every: 5
    initial_estimate: zero  # as in CHOCO-SGD's listing
    trigger:
      initial: 2.5
      growth: 1.5
      every: 78  # a fifteenth of the syncs, as in squarm/squarm_sgd
