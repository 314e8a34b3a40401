title: Handwritten digits, sync interval
seeds: [1, 2, 3]
rows:
  - digits/tau_sweep
