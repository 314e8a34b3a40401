# @package _global_
# SPARQ-SGD: the same without momentum. Its threshold grows by 1 every 10 epochs.
defaults:
  - /experiment/squarm/_base
  - override /strategy: sparq_sgd
  - override /compressor@strategy.algorithm.compressor: sign_top_k

optimizer:
  momentum: 0.0
  nesterov: false
strategy:
  algorithm:
    sync_every: 5
    initial_estimate: zero  # as in CHOCO-SGD's listing
    trigger:
      initial: 2.0
      growth: 1.0
      every: 390  # 10 epochs of 39 syncs
paper:
  title: "SPARQ-SGD: Event-Triggered and Compressed Communication in Decentralized Stochastic Optimization"
  arxiv: "1910.14280"
  row: SPARQ-SGD
