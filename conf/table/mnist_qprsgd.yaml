title: "QPRSGD on MNIST"
seeds: [1, 2, 3]
rows:
  - mnist_qprsgd/allreduce
  - mnist_qprsgd/local_sgd
  - mnist_qprsgd/ring
  - mnist_qprsgd/gossip
  - mnist_qprsgd/lean
report: --target 95 --bandwidth 10mbit --latency 1ms --step-ms 1
