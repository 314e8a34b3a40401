_target_: lightning.Trainer
accelerator: cpu
devices: 2  # processes on this machine; each is a worker
num_nodes: 1
max_epochs: 5
max_steps: -1
precision: 32-true
accumulate_grad_batches: 1
gradient_clip_val: null
check_val_every_n_epoch: 1  # null: count steps for val_check_interval
val_check_interval: null
log_every_n_steps: 10
limit_train_batches: null
limit_val_batches: null
limit_test_batches: null
num_sanity_val_steps: 0
use_distributed_sampler: null  # null: true as in a plain Trainer, unless the data module sets shards_itself = True
enable_progress_bar: true
enable_model_summary: false
benchmark: null
deterministic: null
default_root_dir: ${run.folder}
