# @package _global_
# D-PSGD: the whole model to both neighbours at every step.
defaults:
  - /experiment/squarm_scaled/_base
  - override /strategy: dpsgd

strategy:
  algorithm:
    order: adapt_then_combine
