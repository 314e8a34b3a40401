title: "SlowMo, Table 1: WMT'16 En-De"
seeds: [1]
rows:
  - wmt16/local_adam
  - wmt16/slowmo_local_adam
  - wmt16/sgp
  - wmt16/slowmo_sgp
  - wmt16/slowmo_sgp_noaverage
  - wmt16/ar_adam
