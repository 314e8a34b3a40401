# SlowMo over D-PSGD.
defaults:
  - _base
  - _self_
  - /compressor@algorithm.compressor: null  # or qsgd, sign, ...

algorithm:
  _target_: lightning_slowmo.SlowMo
  base:
    _target_: lightning_slowmo.Gossip
    topology: ring
    push_sum: false
    overlap: 0
    mixing: uniform
    order: combine_while_adapt
  sync_every: 48
  slow_momentum: null  # 0.5: from the start over SGD, otherwise after 100 syncs
  slow_lr: 1.0
  inner_buffers: auto
  average: true
  compressor: null
  overlap: 0  # steps during which an all-reduce is in flight
  fragments: 1
  error_feedback: null  # with a compressor: on, unless that would diverge
