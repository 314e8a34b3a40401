"""Image classification: a module for any network, and data modules for digits, MNIST, CIFAR-10 and ImageNet."""

from recipes.images.data import MNIST, Cifar10, Digits, ImageNet
from recipes.images.module import ImageClassifier

__all__ = ["MNIST", "Cifar10", "Digits", "ImageClassifier", "ImageNet"]
