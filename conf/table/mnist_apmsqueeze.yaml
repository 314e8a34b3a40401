title: "APMSqueeze on MNIST"
seeds: [1, 2, 3]
rows:
  - mnist_apmsqueeze/adam
  - mnist_apmsqueeze/apmsqueeze
  - mnist_apmsqueeze/lean
report: --also train_set/loss --target 95 --bandwidth 10mbit --latency 1ms --step-ms 1
