# SketchedSGD: count sketches of the gradients and top-k recovery at every step. Needs SGD without momentum.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one
  - _self_

algorithm:
  _target_: lightning_slowmo.SketchedSGD
  k: 0.02
  rows: 5
  columns: 0.02
  candidates: 2
  momentum: 0.9
  momentum_masking: true
  uncompressed_below: 4096
  seed: 0
