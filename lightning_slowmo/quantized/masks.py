"""Finds the matrices whose gradients a hook may mask, as in pruning. Tiles would fill their zeros, so they keep 4 bits.

All ranks must send a matrix alike, so it counts only if each has a hook on it. ``wandb.watch`` hooks rank 0's alone.
"""

import secrets
from collections.abc import Callable, Iterable, Sequence

import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.communication.store import BoundedStore, all_arrive
from lightning_slowmo.quantized.advice import is_matrix

PATIENCE = 10.0
"""The seconds for which a rank that finds a new hook during training waits for the others to find one too."""


def gradient_hooks(p: Tensor) -> set[int]:
    """Return the numbers of the hooks on a parameter's gradient, except this package's."""
    hooks = {**(p._backward_hooks or {}), **(p._post_accumulate_grad_hooks or {})}
    return {number for number, hook in hooks.items() if not _is_ours(hook)}


def _is_ours(hook: Callable[..., object]) -> bool:
    function = getattr(hook, "func", hook)
    return (getattr(function, "__module__", None) or "").startswith("lightning_slowmo.")


class MaskWatch:
    """Watches some parameters, which all ranks pass in the same order, from the first :meth:`look` on.

    Attributes:
        masked: the matrices that have had a gradient hook on all ranks.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._matrices = [*filter(is_matrix, parameters)]
        self.masked: set[Tensor] = set()
        self._known_hooks: dict[Tensor, set[int]] = {}
        self._passes = 0

    def look(self, maxima: Callable[[Sequence[int]], list[int]], ranks: int) -> None:
        """Collective: add the matrices that have a hook on all of so many ranks."""
        hooks = {p: gradient_hooks(p) for p in self._matrices}
        name, *lacking = maxima([secrets.randbits(31), *(int(not each) for each in hooks.values())])
        self.masked |= {p for p, is_lacking in zip(hooks, lacking, strict=True) if not is_lacking}
        self._known_hooks = {p: known for p, known in hooks.items() if p not in self.masked}
        self._store = BoundedStore(dist.distributed_c10d._get_default_store(), f"slowmo/masks/{name}", TIMEOUT)
        self._ranks = ranks

    def all_have_new_hooks(self) -> bool:
        """Return at the start of a pass whether :meth:`look` is due again. All ranks get the same answer.

        Only a rank with a new hook asks the store. If it has waited in vain, it stops watching those matrices.
        """
        self._passes += 1
        hooked = [p for p in self._known_hooks if p._backward_hooks or p._post_accumulate_grad_hooks]
        changed = [p for p in hooked if gradient_hooks(p) - self._known_hooks[p]]
        for p in changed:
            del self._known_hooks[p]
        return bool(changed) and all_arrive(self._store, str(self._passes), self._ranks, PATIENCE)
