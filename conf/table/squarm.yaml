title: SQuARM-SGD
seeds: [1, 2, 3]
rows:
  - squarm/dpsgd
  - squarm/choco_sgd
  - squarm/sparq_sgd
  - squarm/squarm_sgd
report: --also test/own_accuracy
