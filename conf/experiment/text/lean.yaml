# @package _global_
# The lean preset: local steps with a 3-bit all-reduce that overlaps with training.
defaults:
  - /experiment/text/_base
  - override /strategy: lean
