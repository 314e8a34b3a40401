title: "SlowMo, Table 1 with a small network: CIFAR-10"
seeds: [1, 2, 3]
rows:
  - cifar10_small_network/local_sgd
  - cifar10_small_network/slowmo_local_sgd
  - cifar10_small_network/sgp
  - cifar10_small_network/slowmo_sgp
  - cifar10_small_network/ar_sgd
report: --also train/epoch_loss --paper cifar10
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 2400
  simulated: {seconds_per_step: 1.2, memory_gb: 1.5}
  data_gb: 0.4
  run_gb: 0.001
