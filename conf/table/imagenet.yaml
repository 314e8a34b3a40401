title: "SlowMo, Table 1: ImageNet"
seeds: [1]
rows:
  - imagenet/local_sgd
  - imagenet/slowmo_local_sgd
  - imagenet/osgp
  - imagenet/slowmo_osgp
  - imagenet/sgp
  - imagenet/slowmo_sgp
  - imagenet/ar_sgd
  - imagenet/slowmo_ar_sgd
  - imagenet/double_averaging_local_sgd
  - imagenet/double_averaging_sgp
  - imagenet/slowmo_sgp_noaverage
