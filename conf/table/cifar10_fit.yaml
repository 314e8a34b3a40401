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
