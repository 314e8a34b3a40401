# Three convolutions with batch normalization, 27,000 parameters: for dozens of simulated workers on a CPU.
_target_: recipes.images.ImageClassifier
network:
  _target_: recipes.images.networks.strided_cnn
  classes: 10
  widths: [16, 32, 64]
label_smoothing: 0.0
decay_norms: true
channels_last: true
compile: null  # a mode of torch.compile, such as default or reduce-overhead
capture: false  # true: capture the forward and backward pass as one CUDA graph
