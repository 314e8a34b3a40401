# A ResNet of seven convolutions and 117,000 parameters: for many epochs of CIFAR-10 on a CPU.
defaults:
  - strided_cnn

network:
  _target_: recipes.images.networks.strided_resnet
