title: Multi30k, a small transformer
seeds: [1, 2, 3]
rows:
  - multi30k/allreduce
  - multi30k/local_adam
  - multi30k/slowmo
  - multi30k/lean
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 2632
  simulated: {seconds_per_step: 0.9, memory_gb: 1}
  processes: {seconds_per_step: 0.225, memory_gb: 1, devices: 4}
  data_gb: 0.005
  run_gb: 0.001
