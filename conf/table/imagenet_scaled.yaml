title: "SlowMo, Table 1 at small scale: ImageNet"
seeds: [1, 2, 3]
rows:
  - imagenet_scaled/local_sgd
  - imagenet_scaled/slowmo_local_sgd
  - imagenet_scaled/sgp
  - imagenet_scaled/slowmo_sgp
  - imagenet_scaled/ar_sgd
  - imagenet_scaled/double_averaging_local_sgd
  - imagenet_scaled/lean
report: --also train/epoch_loss --paper imagenet
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 2160
  simulated: {seconds_per_step: 0.5, memory_gb: 2.5}
  data_gb: 2
  run_gb: 0.001
