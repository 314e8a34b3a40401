title: "SlowMo on MNIST"
seeds: [1, 2, 3]
rows:
  - mnist_slowmo/local_sgd
  - mnist_slowmo/slowmo_local_sgd
  - mnist_slowmo/sgp
  - mnist_slowmo/slowmo_sgp
  - mnist_slowmo/osgp
  - mnist_slowmo/slowmo_osgp
  - mnist_slowmo/lean
report: --also train_set/loss --target 95 --bandwidth 10mbit --latency 1ms --step-ms 1
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 351
  simulated: {seconds_per_step: 0.1, memory_gb: 1}
  data_gb: 0.07
  run_gb: 0.001
