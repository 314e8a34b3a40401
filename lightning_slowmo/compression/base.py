"""The compressor interface, the identity compressor, and seeding."""

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_slowmo.checks import check, check_choice

FLOATS = (torch.float32, torch.float64, torch.bfloat16, torch.float16)


Layout = list[tuple[torch.dtype, int]]


class Compressor(ABC):
    """Base class of compressors, which are stateless frozen dataclasses and compare by value.

    A vector consists of consecutive ``segments``, one for each tensor; some may be empty. Scales and sparsity patterns
    are computed per segment. Arithmetic and scales are float32, or float64 for float64 vectors.

    A subclass describes the parts of its payload in ``_layout``, produces them in ``_encode`` and decodes them in
    ``_decode``.

    Attributes:
        stochastic: whether :meth:`compress` needs a generator.
        unbiased: whether the expectation of the decoded vector equals the input.
    """

    stochastic = False
    unbiased = False

    def share(self, length: int) -> float:
        """Return the fraction of a tensor's elements that one message contains."""
        return 1.0

    @abstractmethod
    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        """Return the dtype and length of each part of the payload."""

    @abstractmethod
    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        """Return the parts of the payload; the caller converts them to the dtypes of the layout.

        ``x`` must not be changed. A :attr:`stochastic` compressor draws from ``seed``, so that a resume is exact.
        """

    @abstractmethod
    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        """Return the decoded vector; the caller converts it to the original dtype."""

    def payload_bytes(self, segments: Sequence[int], dtype: torch.dtype = torch.float32) -> int:
        """Return the exact size of the payload of a vector of type ``dtype``."""
        return sum(kind.itemsize * length for kind, length in self._layout(segments, dtype))

    def compress(
        self, x: Tensor, segments: Sequence[int] | None = None, generator: torch.Generator | None = None
    ) -> Tensor:
        """Encode a vector.

        Args:
            x: 1-D tensor of float32, float64, bfloat16 or float16.
            segments: lengths of the tensors in ``x``. Default: one tensor.
            generator: source of randomness, on the CPU or on the device of ``x``; needed if :attr:`stochastic`.

        Returns:
            1-D ``uint8`` tensor of ``payload_bytes(segments, x.dtype)`` bytes.

        Raises:
            ValueError: if the dtype or shape is unsupported, or a required generator is missing.
        """
        segments = [x.numel()] if segments is None else segments
        check_choice("x.dtype", x.dtype, FLOATS)
        check("x.shape", tuple(x.shape), x.shape == (sum(segments),), f"({sum(segments)},), the sum of the segments")
        check("generator", generator, not self.stochastic or generator is not None, "a torch.Generator")
        if not x.numel():
            return torch.zeros(self.payload_bytes(segments, x.dtype), dtype=torch.uint8, device=x.device)
        parts = self._encode(x.detach().to(compute_dtype(x.dtype)), segments, draw_seed(generator))
        return self._joined(parts, segments, x.dtype)

    def decompress(self, payload: Tensor, segments: Sequence[int], dtype: torch.dtype = torch.float32) -> Tensor:
        """Decode a payload; equal payloads give equal bits on all workers.

        Args:
            payload: result of :meth:`compress`.
            segments: lengths of the tensors in the vector that was compressed.
            dtype: dtype of that vector.

        Returns:
            1-D tensor of type ``dtype``.
        """
        if not sum(segments):
            return torch.empty(0, dtype=dtype, device=payload.device)
        return self._decode(self._split(payload, segments, dtype), segments).to(dtype)

    def _joined(self, parts: Sequence[Tensor], segments: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return the payload with these parts."""
        layout = self._layout(segments, dtype)
        return torch.cat([part.to(kind).view(torch.uint8) for part, (kind, _) in zip(parts, layout, strict=True)], -1)

    def _split(self, payload: Tensor, segments: Sequence[int], dtype: torch.dtype) -> list[Tensor]:
        """Return the parts of a payload. They are copies, because ``view()`` needs aligned memory."""
        layout = self._layout(segments, dtype)
        parts = payload.split([kind.itemsize * length for kind, length in layout], -1)
        copies = (part.clone(memory_format=torch.contiguous_format) for part in parts)
        return [copy.view(kind) for copy, (kind, _) in zip(copies, layout, strict=True)]


@dataclass(frozen=True)
class Identity(Compressor):
    """Sends the vector uncompressed, in its own dtype."""

    unbiased = True

    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        return [(dtype, sum(segments))]

    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        return [x]

    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        return parts[0]


def check_compressor(value: object) -> None:
    """Raise ValueError unless the value is a compressor."""
    check("compressor", value, isinstance(value, Compressor), "a compressor such as QSGD(bits=4)")


def compute_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of scales and arithmetic for vectors of ``dtype``."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def draw_seed(generator: torch.Generator | None) -> int | None:
    """Return the seed of one message. Unlike a generator, it works on every device, and RandomK can send it."""
    return int(torch.randint(2**62, (), generator=generator, device=generator.device)) if generator else None


def seeded_generator(seed: int, rank: int = 0, round: int = 0, device: torch.device | str = "cpu") -> torch.Generator:
    """Return a new generator that is determined by the arguments; different ones give independent streams.

    Args:
        seed: seed of the run.
        rank: rank of the worker.
        round: index of the sync.
        device: device of the generator. Compressors accept a CPU generator for vectors on any device.
    """
    return torch.Generator(device).manual_seed(random.Random(f"{seed} {rank} {round}").getrandbits(64))
