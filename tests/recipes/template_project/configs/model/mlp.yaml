_target_: src.modules.Classifier
net:
  _target_: src.modules.Network
  sizes: [8, 16, 2]
optimizer:
  _target_: torch.optim.Adam
  _partial_: true
  lr: 0.02
loss:
  smoothing: 0.1
