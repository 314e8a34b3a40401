# All-reduce of gradients at every step, with this package's engine: AR-SGD and AR-Adam.
defaults:
  - _base
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

algorithm:
  _target_: lightning_slowmo.AllReduce
