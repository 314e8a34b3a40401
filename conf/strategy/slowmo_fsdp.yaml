# SlowMo between workers that are several processes each, with FSDP2 and tensor parallelism inside.
defaults:
  - _self_
  - /compressor@algorithm.compressor: null  # or qsgd, sign, ...

_target_: lightning_slowmo.SlowMoModelParallelStrategy
workers: null  # null: one per node
data_parallel_size: auto  # processes / (workers * tensor_parallel_size)
tensor_parallel_size: 1
save_distributed_checkpoint: true  # false: one file with whole tensors
save_worker_state: true  # false: no file per process, and a resume starts from the averaged model
on_nonfinite: raise
offload_slow_state: null
log_syncs: true
qsdp: null  # {_target_: lightning_slowmo.QSDP, weight_bits: 8, gradient_bits: 8} quantizes FSDP2's collectives
timeout:
  _target_: datetime.timedelta
  minutes: 10
algorithm:
  _target_: lightning_slowmo.SlowMo
  base: null
  sync_every: 12
  slow_momentum: null  # 0.5: from the start over SGD, otherwise after 100 syncs
  slow_lr: 1.0
  inner_buffers: auto
  average: true
  compressor: null
  overlap: 0
  fragments: 1
  error_feedback: null  # with a compressor: on, unless that would diverge
