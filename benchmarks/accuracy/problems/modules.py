"""Base class for problems defined by a torch module, which is vectorized over the workers' parameters."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import cached_property, partial
from typing import ClassVar

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.accuracy.problems.problem import Split
from lightning_slowmo.runtime.model_tensors import embedding_tables

RATED_AT_ONCE = 512
"""Batch size for evaluation."""


class OfModule(ABC):
    """Implements the model methods of :class:`~benchmarks.accuracy.problems.Problem` with a torch module.

    The module's ``forward`` takes samples and returns their mean loss. Parameters that require gradients are trained.

    Attributes:
        hidden_in: name prefixes of the hidden layers' parameters.
    """

    hidden_in: ClassVar[tuple[str, ...]] = ()

    @abstractmethod
    def module(self) -> nn.Module:
        """Return a new model, initialized from torch's global random generator."""

    def initial(self, seed: int) -> list[Tensor]:
        """Return the initial parameters of one model."""
        with torch.random.fork_rng(devices=()):
            _ = self._network  # the first model of a process may draw random numbers to load a pretrained one
            torch.manual_seed(seed)
            return [parameter.detach() for parameter in self.module().parameters() if parameter.requires_grad]

    def loss(self, values: Sequence[Tensor], examples: Split) -> Tensor:
        """Return the mean loss of each worker's model on that worker's samples, summed over the workers."""
        return vmap(partial(self._loss, self._network))(tuple(values), examples).sum()

    def rating(self, values: Sequence[Tensor], split: Split) -> float:
        """Return the mean loss of one model."""
        parts = zip(*(each.split(RATED_AT_ONCE) for each in split), strict=True)
        return sum(float(self._loss(self._network, values, part)) * len(part[0]) for part in parts) / len(split[0])

    @cached_property
    def hidden(self) -> frozenset[int]:
        """The indices of the matrices whose names start with a prefix in ``hidden_in``."""
        places = enumerate(self._names)
        return frozenset(
            i for i, name in places if name.startswith(self.hidden_in) and self._network.get_parameter(name).dim() == 2
        )

    @cached_property
    def tables(self) -> frozenset[int]:
        """The indices of the embedding tables among the trained parameters."""
        tables = embedding_tables(self._network)
        return frozenset(i for i, name in enumerate(self._names) if self._network.get_parameter(name) in tables)

    def _loss(self, network: nn.Module, values: Sequence[Tensor], examples: Split) -> Tensor:
        """Return the loss of one model with the given parameters."""
        with sdpa_kernel(SDPBackend.MATH):  # the other attention backends have no batching rule
            return functional_call(network, dict(zip(self._names, values, strict=True)), examples)

    @cached_property
    def _names(self) -> list[str]:
        return [name for name, parameter in self._network.named_parameters() if parameter.requires_grad]

    @cached_property
    def _network(self) -> nn.Module:
        return self.module()
