title: CIFAR-10, sync interval
seeds: [1, 2, 3, 4, 5]
rows:
  - cifar10/tau_sweep
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 2400
  rows: 10
  simulated: {seconds_per_step: 1.4, memory_gb: 12}
  processes: {seconds_per_step: 0.1, memory_gb: 3, devices: 32}
  data_gb: 0.4
  run_gb: 0.045
  checkpoint_gb: 6
