"""A run-time check that the tensors that DDP would keep equal are equal here, too. It repairs those that are not."""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import isclose

from torch import Tensor

from lightning_slowmo.communication.checksums import norms
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Runtime, average
from lightning_slowmo.runtime.model_tensors import shared_tensors

MANY_RESTARTS = 4
"""The number of restarts of one tensor that cause a warning, if they come in every other period or more often."""


class Guard:
    """Compares the norms of tensors across workers."""

    def __init__(self, replica: Replica) -> None:
        self.replica, self._reported = replica, set[Tensor]()
        self._restarts: dict[Tensor, list[int]] = {}  # for each tensor, the periods in which it was last restarted

    def check(self, workers: Workers, runtimes: Sequence[Runtime]) -> None:
        """Collective: compare the trained weights and the global parameters that should be equal now.

        Weights that the algorithm takes to be equal are averaged. Those whose global parameters differ restart from
        their average at the next sync.
        """
        if workers.size == 1:
            return
        tensors, expected = shared_tensors(self.replica.module), dict[tuple[str, str], Tensor]()
        names = {t: name for name, t in tensors.items()}
        for runtime in runtimes:
            trained = {p for p in runtime.synced if id(p) in runtime.stepped or not runtime.stepped}
            for name, t in ((names[p], p) for p in runtime.held_parameters() if p in names):
                anchor = runtime.state.get(t, {}).get("anchor")
                if runtime.in_lockstep and t in trained:
                    expected["weight", name] = t
                elif "anchor" in runtime.replicated_keys and anchor is not None and anchor.numel():
                    expected["anchor", name] = anchor
        local = dict(zip(expected, norms(expected.values(), 2).tolist(), strict=True))
        rows = workers.gather_from_peers(local)
        differing = {key for key in local if _differs([row.get(key) for row in rows])}
        if workers.processes > workers.size:  # each process of a worker has compared its own shards
            with workers.counted_as(0):
                differing = differing.union(*workers.gather_objects(differing))
        if weights := [t for name, t in tensors.items() if ("weight", name) in differing]:
            with workers.overhead():
                average(workers, [weights])
        for runtime in runtimes:
            runtime.mark_overwritten(tensors[name] for kind, name in differing if kind == "anchor")

    @contextmanager
    def checking_sync(self, runtime: Runtime, due: Sequence[int]) -> Iterator[None]:
        """Collective: run :meth:`check` if a runtime's sync in this context is number 1, 2, 4, 8 and so on.

        An algorithm that keeps the parameters equal is checked after its sync, which may replace the local step. Under
        any other, the first of the runtimes with the indices ``due`` checks all of them that have its workers. An
        elastic runtime has the sync's workers only during its own turn, and so checks itself.
        """
        afterwards, runtimes = runtime.in_lockstep, self.replica.runtimes
        own = [runtime] if afterwards or runtime.workers is not runtimes[due[0]].workers else []
        if not own and runtime is runtimes[due[0]]:
            own = [runtimes[index] for index in due if runtimes[index].workers is runtime.workers]
        ending = [r for r in own if r.steps_since_sync >= r.period]
        checked = [r for r in ending if (r.steps // r.period).bit_count() == 1]
        check = partial(self.check, runtime.workers, [r for r in checked if not r.externally_modified])
        if checked and not afterwards:
            check()
        yield
        if checked and afterwards:
            check()

    def count_restart(self, runtime: Runtime) -> None:
        """Warn about the tensors that syncs keep restarting, given a runtime whose sync has restarted some."""
        period = runtime.syncs // runtime.fragments
        for p in runtime.overwritten:
            periods = self._restarts[p] = [*self._restarts.get(p, ()), period][-MANY_RESTARTS:]
            if len(periods) == MANY_RESTARTS and period - periods[0] < 2 * MANY_RESTARTS and p not in self._reported:
                self._reported.add(p)
                warnings.warn(
                    f"{self.replica.ownership.names().get(p)} keeps being overwritten outside the optimizer, and each "
                    "time takes a blocking, uncompressed all-reduce and loses its outer momentum. Change it in smaller "
                    "steps or less often, or list it in the module's _ddp_params_and_buffers_to_ignore.",
                    DivergenceWarning,
                    stacklevel=2,
                )


def _differs(by_worker: Sequence[float | None]) -> bool:
    """Return whether all workers have a tensor, and disagree on its norm. The tolerance allows for other hardware."""
    values = [norm for norm in by_worker if norm is not None]
    return len(values) == len(by_worker) and not isclose(min(values), max(values), rel_tol=1e-6)
