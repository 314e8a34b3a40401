title: Handwritten digits, sync interval
seeds: [1, 2, 3]
rows:
  - digits/tau_sweep
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 220
  rows: 10
  simulated: {seconds_per_step: 0.02, memory_gb: 1}
  processes: {seconds_per_step: 0.005, memory_gb: 1, devices: 4}
  data_gb: 0
  run_gb: 0.001
