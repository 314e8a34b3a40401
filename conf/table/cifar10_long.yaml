title: "The presets at the end of training: CIFAR-10"
seeds: [1, 2, 3]
rows:
  - cifar10_long/allreduce
  - cifar10_long/local_sgd
  - cifar10_long/slowmo
  - cifar10_long/sgp
  - cifar10_long/slowmo_sgp
  - cifar10_long/qprsgd
  - cifar10_long/choco_sgd
  - cifar10_long/squarm_sgd
  - cifar10_long/lean
  - cifar10_long/lean_every_2
  - cifar10_long/quantized
  - cifar10_long/allreduce_adam
  - cifar10_long/apmsqueeze
report: --also train/epoch_loss --also test/own_accuracy --target 75
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 3120
  simulated: {seconds_per_step: 0.3, memory_gb: 1}
  data_gb: 0.4
  run_gb: 0.001
