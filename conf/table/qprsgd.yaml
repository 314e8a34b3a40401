title: QPRSGD
seeds: [1, 2, 3]
rows:
  - qprsgd/local_sgd
  - qprsgd/ring
  - qprsgd/gossip
