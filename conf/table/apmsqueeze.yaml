title: "APMSqueeze: ResNet-18"
seeds: [1, 2, 3]
rows:
  - apmsqueeze/resnet18_adam
  - apmsqueeze/resnet18
