_target_: recipes.images.ImageClassifier
network:
  _target_: recipes.images.networks.imagenet_resnet50  # torchvision's, with the last layer of Goyal et al.
  num_classes: 1000
  zero_init_residual: true  # initialize the last norm's scale in each residual block to 0
label_smoothing: 0.0
decay_norms: true
channels_last: false
compile: null  # a mode of torch.compile, such as default or reduce-overhead
capture: false  # true: capture the forward and backward pass as one CUDA graph
