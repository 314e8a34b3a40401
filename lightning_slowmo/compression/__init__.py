"""Compressors encode a float vector as a byte payload whose size is known in advance, and decode it again."""

from lightning_slowmo.compression.base import Compressor, Identity, check_compressor, seeded_generator
from lightning_slowmo.compression.quantizers import QSGD, Bins, Cast, Sign, Uniform
from lightning_slowmo.compression.sparsifiers import ChunkedTopK, RandomK, SignTopK, TopK

__all__ = [
    "QSGD",
    "Bins",
    "Cast",
    "ChunkedTopK",
    "Compressor",
    "Identity",
    "RandomK",
    "Sign",
    "SignTopK",
    "TopK",
    "Uniform",
    "check_compressor",
    "seeded_generator",
]
