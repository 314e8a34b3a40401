# SparseLoCo: local steps, then an outer step along the mean of sparse 2-bit pseudo-gradients.
defaults:
  - _base
  - /compressor@algorithm.compressor: chunked_top_k
  - _self_

algorithm:
  _target_: lightning_slowmo.SparseLoCo
  sync_every: 30
  outer_lr: 1.0
  error_decay: 0.95
  seed: 0
  divide_by: senders  # of each element, as in the authors' code; or workers, as in the paper
