# DDP with a quantized all-reduce of the gradients, which overlaps with the backward pass.
defaults:
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

_target_: lightning_slowmo.QuantizedStrategy
bits: null  # 2, 4 or 8; with null, the optimizer decides
seed: 0  # of the rounding
error_feedback: null  # true or false; with null, the optimizer decides
log_syncs: true
timeout:
  _target_: datetime.timedelta
  minutes: 10
