title: "SlowMo, Table 1 with a network that fits its training images: CIFAR-10"
seeds: [1, 2, 3, 4, 5]
rows:
  - cifar10_fit/local_sgd
  - cifar10_fit/slowmo_local_sgd
  - cifar10_fit/osgp
  - cifar10_fit/slowmo_osgp
  - cifar10_fit/sgp
  - cifar10_fit/slowmo_sgp
report: --also train/epoch_loss --paper cifar10
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 3600
  simulated: {seconds_per_step: 0.2, memory_gb: 1}
  data_gb: 0.4
  run_gb: 0.001
