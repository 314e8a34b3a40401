title: CIFAR-10, a small network
seeds: [1, 2, 3]
rows:
  - cifar10_small/ddp
  - cifar10_small/local_sgd
  - cifar10_small/slowmo
  - cifar10_small/sgp
  - cifar10_small/slowmo_sgp
  - cifar10_small/iso_loco
  - cifar10_small/lean
  - cifar10_small/qprsgd
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 1950
  simulated: {seconds_per_step: 0.6, memory_gb: 1}
  processes: {seconds_per_step: 0.075, memory_gb: 1, devices: 8}
  data_gb: 0.4
  run_gb: 0.001
