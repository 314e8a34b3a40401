# Random-k sparsification per tensor.
_target_: lightning_slowmo.compression.RandomK
fraction: 0.01
k: null
rescale: false
