# @package _global_
# AR-SGD with SlowMo. The paper has no figure: it says that SlowMo gives no benefit over AR-SGD.
defaults:
  - /experiment/cifar10/_base
  - override /strategy: slowmo

strategy:
  algorithm:
    base:
      _target_: lightning_slowmo.AllReduce
    sync_every: 12
    slow_momentum: 0.6
paper:
  row: CIFAR-10, AR-SGD with SlowMo
  value: null
