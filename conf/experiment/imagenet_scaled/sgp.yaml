# @package _global_
# SGP: gossip with one peer at every step.
defaults:
  - /experiment/imagenet_scaled/_base
  - override /strategy: sgp

optimizer:
  lr: 0.16
