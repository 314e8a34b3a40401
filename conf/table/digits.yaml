title: Handwritten digits
seeds: [1, 2, 3]
rows:
  - digits/ddp
  - digits/local_sgd
  - digits/slowmo
  - digits/sgp
  - digits/slowmo_sgp
  - digits/lean
