title: "SlowMo, Table 1: CIFAR-10"
seeds: [1, 2, 3, 4, 5]
rows:
  - cifar10/local_sgd
  - cifar10/slowmo_local_sgd
  - cifar10/osgp
  - cifar10/slowmo_osgp
  - cifar10/sgp
  - cifar10/slowmo_sgp
  - cifar10/ar_sgd
  - cifar10/slowmo_ar_sgd
