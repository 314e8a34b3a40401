title: "SlowMo, Table 1 at small scale: Multi30k En-De"
seeds: [1, 2, 3]
rows:
  - multi30k_scaled/local_adam
  - multi30k_scaled/slowmo_local_adam
  - multi30k_scaled/ar_adam
  - multi30k_scaled/lean
report: --also train/epoch_loss --also val/nll --paper wmt16
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 1200
  simulated: {seconds_per_step: 0.2, memory_gb: 1}
  data_gb: 0.005
  run_gb: 0.001
