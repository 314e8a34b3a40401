# SlowMo over local steps. `base: null` is Local SGD with the same sync_every.
defaults:
  - _base
  - _self_
  - /compressor@algorithm.compressor: null  # or qsgd, sign, ...

algorithm:
  _target_: lightning_slowmo.SlowMo
  base: null
  sync_every: 12
  slow_momentum: null  # 0.5: from the start over SGD, otherwise after 100 syncs
  slow_lr: 1.0
  inner_buffers: auto
  average: true
  compressor: null
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
  error_feedback: null  # with a compressor: on, unless that would diverge
