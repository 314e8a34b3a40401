title: Multi30k, a small transformer
seeds: [1, 2, 3]
rows:
  - multi30k/allreduce
  - multi30k/local_adam
  - multi30k/slowmo
  - multi30k/lean
