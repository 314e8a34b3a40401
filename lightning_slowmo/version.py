"""The version of this package, in a module of its own so that checkpoints can store it."""

__version__ = "0.18.0.dev0"
