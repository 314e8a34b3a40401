title: "QPRSGD on MNIST"
seeds: [1, 2, 3]
rows:
  - mnist_qprsgd/allreduce
  - mnist_qprsgd/local_sgd
  - mnist_qprsgd/ring
  - mnist_qprsgd/gossip
  - mnist_qprsgd/lean
report: --target 95 --bandwidth 10mbit --latency 1ms --step-ms 1
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 468
  simulated: {seconds_per_step: 0.06, memory_gb: 1}
  data_gb: 0.07
  run_gb: 0.001
