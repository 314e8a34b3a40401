title: "APMSqueeze on MNIST"
seeds: [1, 2, 3]
rows:
  - mnist_apmsqueeze/adam
  - mnist_apmsqueeze/apmsqueeze
  - mnist_apmsqueeze/lean
report: --also train_set/loss --target 95 --bandwidth 10mbit --latency 1ms --step-ms 1
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 468
  simulated: {seconds_per_step: 0.1, memory_gb: 1}
  data_gb: 0.07
  run_gb: 0.001
