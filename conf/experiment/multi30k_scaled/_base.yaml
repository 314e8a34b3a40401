# @package _global_
# The protocol of SlowMo's Table 1 on WMT'16, as in wmt16/_base, on Multi30k: 8 workers, Adam, and a warm-up followed by
# the inverse square root. The run has 100 slow updates, and the network and the batch are far smaller.
# Each row's hyperparameters were selected on the validation set, see recipes/results/papers/README.md.
defaults:
  - override /data: multi30k
  - override /model: transformer_tiny
  - override /optimizer: adam
  - override /schedule: inverse_sqrt
  - override /trainer: simulated

data:
  text:
    merges: 1000
  max_tokens: 192
  batch_multiple: 1
optimizer:
  betas: [0.9, 0.98]
  fused: true
schedule:
  warmup_steps: 240
trainer:
  devices: 8  # the number of workers
  max_epochs: -1
  max_steps: 1200
  check_val_every_n_epoch: null
  val_check_interval: 120
  log_every_n_steps: 60
metric: test/bleu
