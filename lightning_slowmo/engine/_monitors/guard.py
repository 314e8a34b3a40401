"""A run-time check that the tensors that DDP would keep equal are equal here, too, or are covered by a rule."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import isclose

from torch import Tensor

from lightning_slowmo.communication.checksums import norms
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine._tensors.master_copies import with_master_copies
from lightning_slowmo.engine._tensors.state import shared_buffers, shared_tensors
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Runtime

MANY_RESTARTS = 4
"""The number of restarts of one tensor that cause a warning, if they come in every other period or more often."""

KEEP_LOCAL = "list it in the module's _ddp_params_and_buffers_to_ignore"

MESSAGES = {
    "unsynced": (
        "is never averaged, because no optimizer of the strategy holds it, so each worker trains it alone. Return its "
        "optimizer from configure_optimizers, or pass it to local_steps. If gradients do not train it, set "
        "requires_grad=False."
    ),
    "replicated": (
        "differs between workers where the algorithm assumes that it is equal. Make changes outside the optimizer "
        f"the same on all ranks, or {KEEP_LOCAL}."
    ),
    "global": (
        "has different global parameters on different workers, which no sync corrects. Resume from a checkpoint, which "
        "makes them equal, and report this as a bug unless the workers' hardware differs."
    ),
    "restarted": (
        "keeps being overwritten outside the optimizer, and each time takes a blocking, uncompressed all-reduce and "
        f"loses its outer momentum. Change it in smaller steps or less often, or {KEEP_LOCAL}."
    ),
    "buffer": (
        f"differs between workers and cannot be synced. Give it the same shape and dtype on all ranks, or {KEEP_LOCAL}."
    ),
    "reverted": (
        "was reset to its values from before an outer step, which is thereby lost. If you swap weights for a forward "
        "pass, swap them in on_train_batch_start or later, and restore them before the optimizer steps."
    ),
}
"""For each kind of finding, the rest of a sentence that starts with a tensor's name."""


class DivergenceWarning(UserWarning):
    """Workers differ in a tensor that DDP would keep equal, or drift ever further apart."""


class Guard:
    """Compares the norms of tensors across workers, and warns once about each tensor that differs.

    Args:
        replica: this worker's state.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica, self._reported = replica, set[str]()
        self._restarts: dict[Tensor, list[int]] = {}  # for each tensor, the periods in which it was last restarted
        self._with_master_copies = with_master_copies(replica.module, replica.optimizers)

    def check(self, workers: Workers, runtimes: Sequence[Runtime]) -> None:
        """Collective: compare everything that should be equal now; of buffers, only the shapes.

        Args:
            workers: the workers to compare with.
            runtimes: the runtimes whose replicated state is expected to be equal.
        """
        if workers.size == 1:
            return
        module, expected = self.replica.module, dict[tuple[str, str], Tensor]()
        tensors = shared_tensors(module)
        held = {p for optimizer in self.replica.optimizers for group in optimizer.param_groups for p in group["params"]}
        for name, t in tensors.items():
            if t not in held:
                if t.requires_grad and t.is_leaf and t not in self._with_master_copies:
                    expected["unsynced", name] = t
                continue
            for runtime in runtimes:
                anchor = runtime.state.get(t, {}).get("anchor")
                if runtime.in_lockstep:
                    expected["replicated", name] = t
                elif "anchor" in runtime.replicated_keys and anchor is not None and anchor.numel():
                    expected["global", name] = anchor
        buffers = shared_buffers(module) if self.replica.syncs_buffers else {}
        local = {key: ("", norm) for key, norm in zip(expected, norms(expected.values(), 2).tolist(), strict=True)}
        local |= {("buffer", name): (f"{list(t.shape)} {t.dtype}", 0.0) for name, t in buffers.items()}
        rows = workers.gather_from_peers(local)
        # Non-persistent buffers are often caches, which each worker resizes as it needs.
        differing = [key for key in local if _differs(rows, key, may_be_resized=key[1] not in tensors)]
        for kind in MESSAGES:
            self._warn(kind, [name for other, name in differing if other == kind])

    @contextmanager
    def checking_sync(self, runtime: Runtime) -> Iterator[None]:
        """Collective: run :meth:`check` if the sync in this context is number 1, 2, 4, 8 and so on.

        An algorithm that keeps the parameters equal is checked after its sync, which may replace the local step.
        """
        number, afterwards = runtime.steps // runtime.period, runtime.in_lockstep
        checked = runtime.steps_since_sync >= runtime.period and number.bit_count() == 1
        check = partial(self.check, runtime.workers, [] if runtime.externally_modified else [runtime])
        if checked and not afterwards:
            check()
        yield
        if checked and afterwards:
            check()

    def count_restart(self, runtime: Runtime) -> None:
        """Warn about the tensors that syncs keep restarting, given a runtime whose sync has restarted some."""
        period = runtime.syncs // getattr(runtime, "fragments", 1)
        for p in runtime.overwritten:
            periods = self._restarts[p] = [*self._restarts.get(p, ()), period][-MANY_RESTARTS:]
            if len(periods) == MANY_RESTARTS and period - periods[0] < 2 * MANY_RESTARTS:
                self.report("restarted", [p])

    def report(self, kind: str, parameters: Iterable[Tensor]) -> None:
        """Warn about parameters that this worker has found by itself; ``kind`` is a key of :data:`MESSAGES`."""
        if found := set(parameters):
            self._warn(kind, [name for name, p in shared_tensors(self.replica.module).items() if p in found])

    def _warn(self, kind: str, names: Sequence[str]) -> None:
        if new := [name for name in names if name not in self._reported]:
            self._reported.update(new)
            others = f" The same holds for {', '.join(new[1:4])}{', ...' if new[4:] else '.'}" if new[1:] else ""
            warnings.warn(f"{new[0]} {MESSAGES[kind]}{others}", DivergenceWarning, stacklevel=2)


def _differs(
    rows: Sequence[Mapping[tuple[str, str], tuple[str, float]]], key: tuple[str, str], may_be_resized: bool
) -> bool:
    """Return whether the workers that have a tensor disagree on it. The tolerance allows for different hardware."""
    shapes, values = zip(*(row[key] for row in rows if key in row), strict=True)
    if len(set(shapes)) > 1:
        return not may_be_resized
    return not isclose(min(values), max(values), rel_tol=1e-6)
