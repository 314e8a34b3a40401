# @package _global_
# AR-SGD with SlowMo. The paper has no figure: it says that SlowMo gives no benefit over AR-SGD.
defaults:
  - /experiment/imagenet/_base
  - override /strategy: slowmo

strategy:
  algorithm:
    base:
      _target_: lightning_slowmo.AllReduce
    sync_every: 48
    slow_momentum: 0.6
paper:
  row: ImageNet, AR-SGD with SlowMo
  value: null
