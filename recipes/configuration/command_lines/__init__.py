"""The help and the options of the commands that import torch. These modules do not, so ``--help`` answers at once."""
