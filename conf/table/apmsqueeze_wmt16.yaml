title: "APMSqueeze: transformer"
seeds: [1]
rows:
  - wmt16/ar_adam
  - wmt16/apmsqueeze
