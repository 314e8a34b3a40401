# Options common to this package's strategies; each strategy's file adds `algorithm`.
_target_: lightning_slowmo.SlowMoStrategy
on_nonfinite: raise  # or skip: exclude a worker whose parameters are not finite
processes_per_worker: null  # or "all", or a number: processes per worker, which use DDP among themselves
offload_slow_state: null  # or cpu
log_syncs: true
timeout:
  _target_: datetime.timedelta
  minutes: 10
