# All-reduce of gradients at every step, with this package's engine: AR-SGD and AR-Adam. With a compressor, an
# all-gather of compressed gradients: QSGD, EF-signSGD or top-k SGD.
defaults:
  - _base
  - _self_
  - /compressor@algorithm.compressor: null  # or qsgd, sign, top_k, ...

algorithm:
  _target_: lightning_slowmo.AllReduce
  compressor: null
  error_feedback: null  # on with a biased compressor, off with an unbiased one
