# APMSqueeze: Adam, then compressed momentum under its frozen preconditioner. Needs Adam or AdamW.
defaults:
  - _base
  - /compressor@algorithm.compressor: sign_l2
  - _self_

algorithm:
  _target_: lightning_slowmo.APMSqueeze
  warmup_steps: auto
  uncompressed_below: 0  # tensors with fewer elements are all-reduced uncompressed
  seed: 0
  floor: 0.1  # lower bound on the square root of a frozen second moment, relative to its tensor's RMS
