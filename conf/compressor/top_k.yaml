# Top-k sparsification per tensor, by magnitude.
_target_: lightning_slowmo.compression.TopK
fraction: 0.01
k: null
