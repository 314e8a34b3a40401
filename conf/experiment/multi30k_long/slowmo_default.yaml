# @package _global_
# strategy="slowmo" as it comes: the slow momentum rises to 0.5 within 100 syncs.
defaults:
  - multi30k_long/_base
  - override /strategy: slowmo

optimizer:
  lr: 0.01
