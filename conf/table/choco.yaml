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
