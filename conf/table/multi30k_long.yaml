title: "SlowMo, Table 1 at small scale: Multi30k En-De with 300 slow updates"
seeds: [11, 12, 13, 14, 15]
rows:
  - multi30k_long/local_adam
  - multi30k_long/slowmo_local_adam
  - multi30k_long/sgp
  - multi30k_long/slowmo_sgp
report: --also train/epoch_loss --also val/nll --paper wmt16
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 3600
  simulated: {seconds_per_step: 0.2, memory_gb: 1}
  data_gb: 0.005
  run_gb: 0.001
