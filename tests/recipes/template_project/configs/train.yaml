# @package _global_
defaults:
  - _self_
  - data: mnist
  - model: mlp
  - callbacks: default
  - logger: null
  - trainer: default
  - paths: default
  - hydra: default
  - experiment: null
  - optional local: default

task_name: blobs
tags: [dev]
train: true
test: true
ckpt_path: null
seed: null
