title: QPRSGD
seeds: [1, 2, 3]
rows:
  - qprsgd/local_sgd
  - qprsgd/ring
  - qprsgd/gossip
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 39000
  simulated: {seconds_per_step: 0.085, memory_gb: 2}
  processes: {seconds_per_step: 0.1, memory_gb: 2, devices: 8}
  data_gb: 0.4
  run_gb: 0.001
  checkpoint_gb: 0.05
