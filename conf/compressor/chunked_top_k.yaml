# Top-k sparsification per chunk of a tensor, with the values quantized to the means of 4 bins.
_target_: lightning_slowmo.compression.ChunkedTopK
k: 64
chunk: 4096
values:
  _target_: lightning_slowmo.compression.Bins
  bits: 2
  reach: 6.0
