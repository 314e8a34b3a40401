- class_path: lightning_slowmo.SlowMoStrategy
  init_args:
    algorithm:
      class_path: lightning_slowmo.Lean
      init_args:
        sync_every: 6
        outer_lr: 1.0
        outer_momentum: 0.0
        outer_optimizer: null
        compressor:
          class_path: lightning_slowmo.Uniform
          init_args:
            bits: 3
            bucket: 512
            fit_range: true
        overlap: null
        fragments: null
        keep_local: auto
        match_row_norms: true
        embedding_step: true
        sgd_lr_scale: auto
        damp_momentum: null
        match_progress: true
        as_far: null
        sgd_share: null
        divided: null
    sync_timeout: null
    on_nonfinite: raise
    processes_per_worker: null
    ddp_kwargs: null
    offload_slow_state: null
    log_syncs: true
    local_metrics: false
    elastic: null
    accelerator: null
    parallel_devices: null
    cluster_environment: null
    checkpoint_io: null
    precision_plugin: null
    process_group_backend: null
    timeout: 0:30:00
    start_method: popen
    shard_slow_state: false
    bucket_cap_mb: null
    workers_per_node: null
    weight: 1.0
    sync_every: null
    save_worker_state: true
    keep_vanished_checkpoints: 3
    track_skipped_steps: true
    equal_streams: false
- class_path: lightning_slowmo.SimulatedStrategy
  init_args:
    algorithm:
      class_path: lightning_slowmo.Lean
      init_args:
        sync_every: 6
        outer_lr: 1.0
        outer_momentum: 0.0
        outer_optimizer: null
        compressor:
          class_path: lightning_slowmo.Uniform
          init_args:
            bits: 3
            bucket: 512
            fit_range: true
        overlap: null
        fragments: null
        keep_local: auto
        match_row_norms: true
        embedding_step: true
        sgd_lr_scale: auto
        damp_momentum: null
        match_progress: true
        as_far: null
        sgd_share: null
        divided: null
    workers: 2
    on_nonfinite: raise
    offload_slow_state: null
    log_syncs: true
    accelerator: null
    parallel_devices: null
    checkpoint_io: null
    precision_plugin: null
    save_worker_state: true
    keep_vanished_checkpoints: 3
- class_path: lightning_slowmo.SlowMoModelParallelStrategy
  init_args:
    algorithm:
      class_path: lightning_slowmo.Lean
      init_args:
        sync_every: 6
        outer_lr: 1.0
        outer_momentum: 0.0
        outer_optimizer: null
        compressor:
          class_path: lightning_slowmo.Uniform
          init_args:
            bits: 3
            bucket: 512
            fit_range: true
        overlap: null
        fragments: null
        keep_local: auto
        match_row_norms: true
        embedding_step: true
        sgd_lr_scale: auto
        damp_momentum: null
        match_progress: true
        as_far: null
        sgd_share: null
        divided: null
    workers: null
    data_parallel_size: auto
    tensor_parallel_size: 1
    save_distributed_checkpoint: true
    sync_timeout: null
    on_nonfinite: raise
    offload_slow_state: null
    log_syncs: true
    qsdp: null
    elastic: null
    process_group_backend: null
    timeout: 0:30:00
    bucket_cap_mb: null
    save_worker_state: true
    keep_vanished_checkpoints: 3
    track_skipped_steps: true
    equal_streams: false
- class_path: lightning_slowmo.QuantizedStrategy
  init_args:
    bits: 4
    seed: 0
    log_syncs: true
    node: null
    error_feedback: false
    accelerator: null
    parallel_devices: null
    cluster_environment: null
    checkpoint_io: null
    precision_plugin: null
    ddp_comm_state: null
    ddp_comm_hook: null
    ddp_comm_wrapper: null
    model_averaging_period: null
    process_group_backend: null
    timeout: 0:30:00
    start_method: popen
    output_device: null
    dim: 0
    broadcast_buffers: null
    init_sync: true
    process_group: null
    bucket_cap_mb: null
    find_unused_parameters: false
    check_reduction: false
    gradient_as_bucket_view: false
    static_graph: false
    delay_all_reduce_named_params: null
    param_to_hook_all_reduce: null
    mixed_precision: null
    device_mesh: null
    skip_all_reduce_unused_params: false
    bucket_cap_mb_list: null
    batched_grad_copy: false
    forward_sync_buffers: null
    lazy_bucket_allocation: false
- class_path: lightning_slowmo.QuantizedModelParallelStrategy
  init_args:
    bits: 4
    seed: 0
    workers: null
    tensor_parallel_size: 1
    log_syncs: true
    save_distributed_checkpoint: true
    process_group_backend: null
    timeout: 0:30:00
    allow_divergence: false
    error_feedback: false

