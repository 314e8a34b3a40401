# @package _global_
# SQuARM-SGD's claim: momentum beats compressed gossip without it, at far fewer bits than uncompressed gossip.
# A ring, the signs of the top 1 % of each tensor, and the presets' triggers and consensus step. That mixes too rarely
# for so short a run, and the compressed rows warn of it.
defaults:
  - /experiment/_mnist

schedule:
  warmup_epochs: 0.1
