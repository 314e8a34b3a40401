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
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 14000
  processes: {seconds_per_step: 0.34, memory_gb: 6, devices: 256}
  data_gb: 150
  run_gb: 0.1
  checkpoint_gb: 15
