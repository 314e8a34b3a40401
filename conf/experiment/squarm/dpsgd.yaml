# @package _global_
# D-PSGD: the whole model to both neighbours at every step.
defaults:
  - /experiment/squarm/_base
  - override /strategy: dpsgd

strategy:
  algorithm:
    order: adapt_then_combine
paper:
  row: vanilla decentralized SGD with momentum
