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
