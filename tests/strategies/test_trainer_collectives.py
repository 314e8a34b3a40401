"""Local steps are local: what is communicated in a fit, operation by operation, and that stragglers do not wait."""

from collections import Counter
from itertools import pairwise

import pytest
import torch.distributed as dist

from lightning_slowmo import LocalSGD, SlowMo, SlowMoStrategy
from lightning_slowmo.communication import control_plane
from tests.harness import run_trainers
from tests.on_workers import timeout
from tests.strategies.models import Regression, data, trainer

STEPS, SYNC_EVERY = 64, 16

KINDS = ("all", "broadcast", "reduce", "gather", "scatter", "barrier", "monitored", "send", "recv")

OPERATIONS = [name for name in vars(dist.ProcessGroup) if name.lstrip("_").startswith(KINDS)]
"""Everything that a process group can be asked for, whatever Python function asks."""


class Counting(Regression):
    """Counts operations from the start of training to its end, and keeps the running counts at each batch."""

    def on_train_start(self):
        self.counts, self.at_batches = Counter(), []
        self.originals = {name: vars(dist.ProcessGroup)[name] for name in OPERATIONS}
        for name in OPERATIONS:
            setattr(dist.ProcessGroup, name, self._counted(name, getattr(dist.ProcessGroup, name)))

    def _counted(self, name, original):
        kind = "gather" if name in ("alltoall_base", "all_to_all_single") else name  # by torch version

        def counted(*arguments, **options):
            self.counts[kind] += 1
            return original(*arguments, **options)

        return counted

    def on_train_batch_end(self, *_):
        self.at_batches.append(self.counts.copy())

    def teardown(self, stage):
        for name, original in self.originals.items():
            setattr(dist.ProcessGroup, name, original)


def count(rank, strategy):
    module = Counting()
    fitting = trainer(2, strategy, max_steps=STEPS, max_epochs=-1)
    fitting.fit(module, data(rank, examples=4 * STEPS))
    patched = {**vars(fitting.fit_loop.epoch_loop), **vars(fitting._signal_connector)}
    left = [name for name in ("_broadcast_sigterm_tensor", "_sigterm_notifier_fn") if name in patched]
    return module.counts, module.at_batches, left


def count_all(rank):
    control_plane.FIRST_BYTES = 2**16  # so that no count depends on the length of a pickle
    return [count(rank, SlowMoStrategy(algorithm(sync_every=SYNC_EVERY))) for algorithm in (SlowMo, LocalSGD)] + [
        count(rank, "ddp")
    ]


@pytest.mark.processes
def test_64_steps_of_which_every_16th_syncs_cost_4_syncs_plus_start_and_end():
    for *ours, ddp in run_trainers(2, count_all):
        for counts, at_batches, left in ours:
            # At the start the workers compare buffers and parameters, and at the end they wait for one another and
            # compare them again. Each sync is one header, and one mean as the model fits one bucket. The first sync
            # gathers two objects, and the guard one at syncs 1, 2 and 4 and at the end.
            # One more ends the start-up checks, and three compare the parameters outside the model.
            # Nothing else: Lightning's broadcast of its SIGTERM flag before every batch would be 64 more.
            assert counts == {"gather": 2 + 4 + 5 + (2 + 4) + 1 + 3, "allreduce": 4}, counts
            for step, (before, after) in enumerate(pairwise(at_batches), start=2):
                gathers = {16: 5, 32: 2, 48: 1, 64: 2}.get(step, 0)
                assert after - before == Counter(gather=gathers, allreduce=step % SYNC_EVERY == 0), step
            assert len(at_batches) == STEPS
            assert not left
        # The same counting sees Lightning's broadcast before every batch of ddp.
        assert ddp[0]["broadcast"] >= STEPS


class Straggling(Regression):
    """The ranks take turns to stall early in a period, until the other has reached that period's last step."""

    def on_train_start(self):
        self.stalls = []

    def training_step(self, batch, batch_idx):
        store, (period, step) = dist.distributed_c10d._get_default_store(), divmod(batch_idx, SYNC_EVERY)
        if step == 1 and period % 2 == self.global_rank:  # the first step of a run compares the weights
            store.wait([f"last step of period {period}"], timeout())
            self.stalls.append(period)
        if step == SYNC_EVERY - 1:
            store.set(f"last step of period {period}", "reached")
        return super().training_step(batch, batch_idx)


def straggle(rank):
    module, strategy = Straggling(), SlowMoStrategy(LocalSGD(sync_every=SYNC_EVERY))
    trainer(2, strategy, max_steps=STEPS, max_epochs=-1).fit(module, data(rank, examples=4 * STEPS))
    return module.stalls


@pytest.mark.processes
def test_alternating_stragglers_do_not_wait_for_one_another_between_syncs():
    assert run_trainers(2, straggle) == [[0, 2], [1, 3]]
