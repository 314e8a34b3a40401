# What the strategies of this package share; `algorithm` is each file's own.
_target_: lightning_slowmo.SlowMoStrategy
on_nonfinite: raise  # or skip: leave out a worker whose parameters are not finite
processes_per_worker: null  # or "all", or a number: the processes of a machine that make up one worker
workers_per_node: ${.processes_per_worker}  # its deprecated name, which takes precedence if it is set
offload_slow_state: null  # or cpu
log_syncs: true
timeout:
  _target_: datetime.timedelta
  minutes: 10
