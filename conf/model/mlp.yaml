_target_: recipes.images.ImageClassifier
network:
  _target_: recipes.images.networks.mlp
  inputs: 64
  hidden: 64
  classes: 10
label_smoothing: 0.0
decay_norms: true
channels_last: false
compile: null  # a mode of torch.compile, such as default or reduce-overhead
capture: false  # true: capture the forward and backward pass as one CUDA graph
