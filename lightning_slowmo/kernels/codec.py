"""The messages of any compressor in plain torch: the interface, the reference, and what a GPU runs."""

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.compression import QSGD, Compressor, Sign, SignTopK, TopK

FUSED_CODECS: dict[type[Compressor], str] = {QSGD: "_QSGD", Sign: "_Sign", TopK: "_TopK", SignTopK: "_TopK"}
"""The name of each compressor's class in ``fused_codecs``, whose import loads numba. A subclass has none."""


class Decoded:
    """The vector that a message stands for. A subclass may keep it in a shorter form until it is used."""

    def __init__(self, values: Tensor) -> None:
        self._values = values

    def vector(self) -> Tensor:
        """Return the values, which the caller must not change."""
        return self._values

    def write_to(self, out: Tensor) -> None:
        """Overwrite a vector with the values."""
        out.copy_(self.vector())

    def add_to(self, target: Tensor | Bucket, alpha: float = 1) -> None:
        """Add a multiple of the values to a vector, or to a bucket whose tensors are the segments."""
        if isinstance(target, Bucket):
            target.add(self.vector(), alpha)
        else:
            target.add_(self.vector(), alpha=alpha)


class Codec:
    """Encodes and decodes the vectors of one layout, in the wire format of ``Compressor.compress``.

    Implementations may round a message's scales differently. They decode a message to the same bits.
    """

    def __init__(self, compressor: Compressor, segments: Sequence[int], dtype: torch.dtype) -> None:
        self.compressor, self.segments, self.dtype = compressor, segments, dtype

    @property
    def nbytes(self) -> int:
        """The size of a message."""
        return self.compressor.payload_bytes(self.segments, self.dtype)

    def encode(self, x: Tensor, generator: torch.Generator | None, keep_residual: bool = False) -> Tensor:
        """Return the message for a vector. With ``keep_residual``, leave in ``x`` only what the message lacks."""
        message = self._compress(x, generator)
        if keep_residual:
            self.decode(message).add_to(x, -1)
        return message

    def decode(self, message: Tensor) -> Decoded:
        """Return the vector of a message."""
        return Decoded(self.compressor.decompress(message, self.segments, self.dtype))

    def mean(self, messages: Tensor, scratch: Tensor | None = None) -> Tensor:
        """Return the mean of the vectors of [workers, bytes]. It may be computed in ``scratch``, a vector like them."""
        return torch.stack([self.decode(message).vector() for message in messages]).mean(0)

    def _compress(self, x: Tensor, generator: torch.Generator | None) -> Tensor:
        return self.compressor.compress(x, self.segments, generator)
