# @package _global_
# SPARQ-SGD: as squarm_sgd, but without momentum and with its own threshold.
defaults:
  - /experiment/squarm_scaled/_base
  - override /strategy: sparq_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

optimizer:
  momentum: 0.0
  nesterov: false
strategy:
  algorithm:
    consensus_step: 0.0375  # CHOCO-SGD's for the top 1 %; the authors' is unknown
    sync_every: 5
    initial_estimate: zero  # as in CHOCO-SGD's listing
    trigger:
      initial: 2.0
      growth: 1.0
      every: 39  # a thirtieth of the syncs, as in squarm/sparq_sgd
