title: "APMSqueeze: ResNet-18"
seeds: [1, 2, 3]
rows:
  - apmsqueeze/resnet18_adam
  - apmsqueeze/resnet18
cost:  # estimates for one run, see recipes/results/README.md
  device: GPU
  steps: 9600
  simulated: {seconds_per_step: 0.34, memory_gb: 5}
  processes: {seconds_per_step: 0.1, memory_gb: 3, devices: 8}
  data_gb: 0.4
  run_gb: 0.045
  checkpoint_gb: 2
