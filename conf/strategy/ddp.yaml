# Lightning's own DistributedDataParallel: gradients are all-reduced at every step.
defaults:
  - /compressor@algorithm.compressor: null  # none; lets it replace the strategy of an experiment that selects one

_target_: lightning.pytorch.strategies.DDPStrategy
timeout:
  _target_: datetime.timedelta
  minutes: 10
