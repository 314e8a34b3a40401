title: SQuARM-SGD
seeds: [1, 2, 3]
rows:
  - squarm/dpsgd
  - squarm/choco_sgd
  - squarm/sparq_sgd
  - squarm/squarm_sgd
report: --also test/own_accuracy
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 58500
  simulated: {seconds_per_step: 0.085, memory_gb: 2}
  processes: {seconds_per_step: 0.1, memory_gb: 2, devices: 8}
  data_gb: 0.4
  run_gb: 0.001
  checkpoint_gb: 0.05
