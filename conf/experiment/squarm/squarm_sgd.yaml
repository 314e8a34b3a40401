# @package _global_
# SQuARM-SGD: Nesterov momentum, with event-triggered communication.
defaults:
  - /experiment/squarm/_base
  - override /strategy: squarm_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

strategy:
  algorithm:
    sync_every: 5
    initial_estimate: zero  # as in CHOCO-SGD's listing
    trigger:
      initial: 2.5
      growth: 1.5
      every: 780  # 20 epochs of 39 syncs
paper:
  row: SQuARM-SGD
