# Uniform quantization whose levels do not reach beyond the largest element of a bucket: lean's compressor.
defaults:
  - uniform

fit_range: true
