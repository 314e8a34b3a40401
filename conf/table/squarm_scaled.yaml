title: "CHOCO-SGD and SQuARM-SGD at small scale: CIFAR-10"
seeds: [1, 2, 3]
rows:
  - squarm_scaled/all_reduce
  - squarm_scaled/dpsgd
  - squarm_scaled/choco_sign
  - squarm_scaled/choco_top_1
  - squarm_scaled/sparq_sgd
  - squarm_scaled/squarm_sgd
report: --also train/epoch_loss --also test/own_accuracy
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 5850
  simulated: {seconds_per_step: 0.2, memory_gb: 1}
  data_gb: 0.4
  run_gb: 0.001
