title: "SQuARM-SGD on MNIST"
seeds: [1, 2, 3]
rows:
  - mnist_squarm/dpsgd
  - mnist_squarm/choco_sgd
  - mnist_squarm/sparq_sgd
  - mnist_squarm/squarm_sgd
  - mnist_squarm/lean
report: --also test/own_accuracy --target 90 --bandwidth 10mbit --latency 1ms --step-ms 1
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 468
  simulated: {seconds_per_step: 0.1, memory_gb: 1}
  data_gb: 0.07
  run_gb: 0.001
