"""A run-time check that the tensors that DDP would keep equal are equal here, too. It repairs those that are not."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import isclose

from torch import Tensor

from lightning_slowmo.communication.checksums import norms
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Runtime, average
from lightning_slowmo.runtime.model_tensors import shared_buffers, shared_tensors

MANY_RESTARTS = 4
"""The number of restarts of one tensor that cause a warning, if they come in every other period or more often."""

KEEP_LOCAL = "list it in the module's _ddp_params_and_buffers_to_ignore"


class Guard:
    """Compares the norms of tensors across workers.

    Args:
        replica: this worker's state.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica, self._reported = replica, set[Tensor]()
        self._restarts: dict[Tensor, list[int]] = {}  # for each tensor, the periods in which it was last restarted

    def check(self, workers: Workers, runtimes: Sequence[Runtime]) -> None:
        """Collective: compare everything that should be equal now; of buffers, only the shapes.

        Weights that the algorithm takes to be equal are averaged. Those whose global parameters differ restart from
        their average at the next sync.

        Args:
            workers: the workers to compare with.
            runtimes: the runtimes whose replicated state is expected to be equal.

        Raises:
            ValueError: if a persistent buffer has another shape or dtype on another worker.
        """
        if workers.size == 1:
            return
        module, expected = self.replica.module, dict[tuple[str, str], Tensor]()
        tensors = shared_tensors(module)
        for runtime in runtimes:
            held = set(runtime.held_parameters())
            for name, t in tensors.items():
                anchor = runtime.state.get(t, {}).get("anchor")
                if runtime.in_lockstep and t in held:
                    expected["weight", name] = t
                elif "anchor" in runtime.replicated_keys and anchor is not None and anchor.numel():
                    expected["anchor", name] = anchor
        # Non-persistent buffers are often caches, which each worker resizes as it needs.
        buffers = shared_buffers(module).keys() & tensors.keys() if self.replica.syncs_buffers else ()
        local = {key: ("", norm) for key, norm in zip(expected, norms(expected.values(), 2).tolist(), strict=True)}
        local |= {("buffer", name): (f"{list(tensors[name].shape)} {tensors[name].dtype}", 0.0) for name in buffers}
        rows = workers.gather_from_peers(local)
        differing = {key for key in local if _differs(rows, key)}
        if workers.processes > workers.size:  # each process of a worker has compared its own shards
            with workers.counted_as(0):
                differing = differing.union(*workers.gather_objects(differing))
        if names := sorted(name for kind, name in differing if kind == "buffer"):
            raise ValueError(
                f"{names[0]} differs between workers and cannot be synced. Give it the same shape and dtype on all "
                f"ranks, or {KEEP_LOCAL}."
            )
        if weights := [t for name, t in tensors.items() if ("weight", name) in differing]:
            with workers.overhead():
                average(workers, [weights])
        for runtime in runtimes:
            runtime.mark_overwritten(tensors[name] for kind, name in differing if kind == "anchor")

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
            if len(periods) == MANY_RESTARTS and period - periods[0] < 2 * MANY_RESTARTS and p not in self._reported:
                self._reported.add(p)
                warnings.warn(
                    f"{self.replica.ownership.names().get(p)} keeps being overwritten outside the optimizer, and each "
                    "time takes a blocking, uncompressed all-reduce and loses its outer momentum. Change it in smaller "
                    f"steps or less often, or {KEEP_LOCAL}.",
                    DivergenceWarning,
                    stacklevel=2,
                )


def _differs(rows: Sequence[Mapping[tuple[str, str], tuple[str, float]]], key: tuple[str, str]) -> bool:
    """Return whether the workers that have a tensor disagree on it. The tolerance allows for different hardware."""
    shapes, values = zip(*(row[key] for row in rows if key in row), strict=True)
    return len(set(shapes)) > 1 or not isclose(min(values), max(values), rel_tol=1e-6)
