run:
  dir: ${paths.log_dir}/${task_name}/run
sweep:
  dir: ${paths.log_dir}/${task_name}/sweep
