title: "SlowMo, Table 1: WMT'16 En-De"
seeds: [1]
rows:
  - wmt16/local_adam
  - wmt16/slowmo_local_adam
  - wmt16/sgp
  - wmt16/slowmo_sgp
  - wmt16/slowmo_sgp_noaverage
  - wmt16/ar_adam
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 17500
  processes: {seconds_per_step: 1.07, memory_gb: 16, devices: 64}
  data_gb: 2
  run_gb: 0.84
  checkpoint_gb: 40
