_target_: recipes.images.ImageClassifier
network:
  _target_: recipes.images.networks.CifarResNet
  depth: 20
  classes: 10
  width: 16
  projection: false  # true: shortcuts that change the shape are 1 x 1 convolutions instead of zero padding
label_smoothing: 0.0
decay_norms: true
channels_last: false
compile: null  # a mode of torch.compile, such as default or reduce-overhead
capture: false  # true: capture the forward and backward pass as one CUDA graph
