"""Runs FairScale, fairseq and torch's model averaging beside the recipes, and compares the weights.

In translation, the narrow transformers cross at least two ends of epochs. Both sides draw dropout from a seed for each
batch, and compute fairseq's softmax in float64 instead of float32. FairScale's calls of CUDA are disabled, and so is
its check for float32.
"""
