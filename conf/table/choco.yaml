title: CHOCO-SGD, Table 1
seeds: [1, 2, 3]
rows:
  - choco/all_reduce
  - choco/qsgd_16bit
  - choco/qsgd_8bit
  - choco/qsgd_4bit
  - choco/qsgd_2bit
  - choco/random_50
  - choco/random_10
  - choco/random_1
  - choco/top_50
  - choco/top_10
  - choco/top_1
  - choco/sign
report: --also test/own_accuracy
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 14400
  simulated: {seconds_per_step: 0.34, memory_gb: 2}
  processes: {seconds_per_step: 0.1, memory_gb: 2, devices: 8}
  data_gb: 0.4
  run_gb: 0.001
  checkpoint_gb: 0.05
