# @package _global_
# SlowMo's claim: slow momentum improves training loss and accuracy over its base, after the same number of steps.
# As in its CIFAR-10 experiment: many workers, Nesterov momentum, warm-up and step decay, and a slow update every 12 steps.
defaults:
  - /experiment/_mnist
  - override /schedule: milestones

schedule:
  warmup_epochs: 0.25
  drops: [0.5, 0.75, 0.875]
trainer:
  devices: 16
  max_epochs: 3
