# @package _global_
# Baseline: parallel restarted SGD with full-precision averaging.
defaults:
  - /experiment/qprsgd/_base
  - override /strategy: local_sgd

paper:
  row: PR-SGD
