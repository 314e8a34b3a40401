title: CIFAR-10, a small network, sync interval
seeds: [1, 2, 3]
rows:
  - cifar10_small/tau_sweep
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 1950
  rows: 8
  simulated: {seconds_per_step: 0.6, memory_gb: 1}
  processes: {seconds_per_step: 0.075, memory_gb: 1, devices: 8}
  data_gb: 0.4
  run_gb: 0.001
