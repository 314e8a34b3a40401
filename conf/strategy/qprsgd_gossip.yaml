# QPRSGD to neighbours: local steps, then gossip of quantized pseudo-gradients.
defaults:
  - _base
  - /compressor@algorithm.compressor: qsgd
  - _self_

algorithm:
  _target_: lightning_slowmo.QPRSGD
  sync_every: 12
  transport: gossip
  topology: ring
  mixing: uniform
  message: difference
  error_feedback: false
  seed: 0
