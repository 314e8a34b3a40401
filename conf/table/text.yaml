title: A small GPT, whole and sharded
seeds: [1, 2, 3]
rows:
  - text/ddp
  - text/lean
  - text/slowmo
  - text/slowmo_fsdp
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 70
  simulated: {seconds_per_step: 0.3, memory_gb: 1}
  processes: {seconds_per_step: 0.075, memory_gb: 1, devices: 4}
  data_gb: 0
  run_gb: 0.001
