# @package _global_
# SGP over Adam: gossip with one peer at every step.
defaults:
  - /experiment/multi30k_long/_base
  - override /strategy: sgp

optimizer:
  lr: 0.024
