title: "SlowMo, Table 1 at small scale: CIFAR-10"
seeds: [1, 2, 3]
rows:
  - cifar10_scaled/local_sgd
  - cifar10_scaled/slowmo_local_sgd
  - cifar10_scaled/osgp
  - cifar10_scaled/slowmo_osgp
  - cifar10_scaled/sgp
  - cifar10_scaled/slowmo_sgp
  - cifar10_scaled/ar_sgd
  - cifar10_scaled/lean
report: --also train/epoch_loss --paper cifar10
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 2400
  simulated: {seconds_per_step: 0.4, memory_gb: 1}
  data_gb: 0.4
  run_gb: 0.001
