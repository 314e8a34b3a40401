# The quantized all-reduce in 2 bits, for elementwise optimizers.
defaults:
  - quantized
  - _self_

bits: 2
