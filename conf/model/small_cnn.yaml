_target_: recipes.images.ImageClassifier
network:
  _target_: recipes.images.networks.small_cnn
  classes: 10
  width: 64
  stages: 2
  activation: ReLU
  scale: 1.0
label_smoothing: 0.0
decay_norms: true
average_views: false  # true: test-time augmentation, averaging six mirrored and shifted views
channels_last: false
compile: null  # a mode of torch.compile, such as default or reduce-overhead
capture: false  # true: capture the forward and backward pass as one CUDA graph
