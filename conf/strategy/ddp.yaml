# Lightning's own DistributedDataParallel: gradients are all-reduced at every step.
_target_: lightning.pytorch.strategies.DDPStrategy
timeout:
  _target_: datetime.timedelta
  minutes: 10
