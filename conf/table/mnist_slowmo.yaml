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
