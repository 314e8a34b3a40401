"""Lightning's barriers and small broadcasts, in round trips that do not grow with the number of processes."""

from typing import TYPE_CHECKING, Any, override

import torch

if TYPE_CHECKING:

    class Host:
        """The members that the strategies of the Trainer and of Fabric have in common, as far as they are used here."""

        global_rank: int

        @property
        def root_device(self) -> torch.device:
            """The device of this process."""

        def barrier(self, *args: Any, **kwargs: Any) -> None:
            """Wait for all ranks."""

        def broadcast(self, obj: Any, src: int = 0) -> Any:
            """Return one rank's object on all."""

else:  # a subclass adds the strategy
    Host = object

LONGEST_PATH = 4096
"""The length up to which a string is a small message: Lightning broadcasts the paths of logs and checkpoints."""


def place_of(value: Any) -> str:
    """Return the place at which ranks that may skip steps meet before they gather this value."""
    if value is None:
        return "a barrier of Lightning"
    return "a broadcast of Lightning" if isinstance(value, list) else "a vote of Lightning"


class SmallMessages(Host):
    """Send a strategy's barriers and small broadcasts through :meth:`_gather`, instead of the default group."""

    def _gather(self, value: Any) -> list[Any] | None:
        """Collective: gather a small object from each rank; None if the default group has to be used."""
        raise NotImplementedError

    @override
    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks."""
        if torch.distributed.is_initialized():  # a notebook's own process has no group, and must not initialize CUDA
            torch.zeros((), device=self.root_device).item()  # NCCL's barrier also waits for the GPU
        if not self._gather(None):
            super().barrier(*args, **kwargs)

    @override
    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of rank ``src``."""
        small = isinstance(obj, int | float | None) or (isinstance(obj, str) and len(obj) <= LONGEST_PATH)
        rows = self._gather([obj] if small and self.global_rank == src else [])
        return rows[src][0] if rows and rows[src] else super().broadcast(obj, src)
