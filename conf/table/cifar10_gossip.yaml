title: "SlowMo, Table 1 at small scale: CIFAR-10 over gossip"
seeds: [11, 12, 13, 14, 15]
rows:
  - cifar10_gossip/sgp
  - cifar10_gossip/slowmo_sgp
  - cifar10_gossip/osgp
  - cifar10_gossip/slowmo_osgp
report: --also train/epoch_loss --paper cifar10
cost:  # estimates for one run, see recipes/results/README.md
  device: core
  steps: 2400
  simulated: {seconds_per_step: 0.6, memory_gb: 1}
  data_gb: 0.4
  run_gb: 0.001
