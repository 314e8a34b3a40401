title: CIFAR-10, a small network, sync interval
seeds: [1, 2, 3]
rows:
  - cifar10_small/tau_sweep
