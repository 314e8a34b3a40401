title: CIFAR-10, sync interval
seeds: [1, 2, 3, 4, 5]
rows:
  - cifar10/tau_sweep
