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
