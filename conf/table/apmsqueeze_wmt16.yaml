title: "APMSqueeze: transformer"
seeds: [1]
rows:
  - wmt16/ar_adam
  - wmt16/apmsqueeze
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 17500
  processes: {seconds_per_step: 1.07, memory_gb: 16, devices: 64}
  data_gb: 2
  run_gb: 0.84
  checkpoint_gb: 40
