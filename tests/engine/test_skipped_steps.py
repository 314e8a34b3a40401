"""A step that one worker skips counts as one without gradients, and the steps that no worker takes do not count."""

import random
import time
import warnings

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_slowmo import Gossip, SimulatedStrategy, SlowMo, SlowMoStrategy
from tests.harness import busy, run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

BATCHES, PERIOD = 12, 3


class Manual(Regression):
    """Rank 1 skips the step of one batch. In the reference it steps without gradients, which changes nothing either."""

    def __init__(self, reference=False, bad=5, factor=torch.inf, every=1, optimizers=1):
        super().__init__()
        self.reference, self.bad, self.factor, self.every, self.count = reference, bad, factor, every, optimizers
        self.automatic_optimization = False

    def is_bad(self, index):
        return (index, self.trainer.strategy.own_rank) == (self.bad, 1)

    def training_step(self, batch, index):
        for number, optimizer in enumerate(self.optimizers() if self.count > 1 else [self.optimizers()]):
            if index % self.every == 0:
                optimizer.zero_grad()
            bad = self.is_bad(index) and number == 0
            self.manual_backward(self.loss(batch) * (self.factor if bad else 1))
            if bad:
                optimizer.zero_grad()
            if (index + 1) % self.every == 0 and (self.reference or not bad):
                optimizer.step()
            if torch.distributed.is_initialized():
                self.log(f"after step {number}", 1.0, sync_dist=True)

    def configure_optimizers(self):
        parts = [self.net] if self.count == 1 else [self.net[0], self.net[-1]]
        return [torch.optim.SGD(part.parameters(), 0.05) for part in parts]


class Scheduled(Manual):
    def training_step(self, batch, index):
        super().training_step(batch, index)
        if self.reference or not self.is_bad(index):
            self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizers = super().configure_optimizers()
        return optimizers, [torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.9)]


class Automatic(Manual):
    def __init__(self, reference):
        super().__init__(reference)
        self.automatic_optimization = True

    def training_step(self, batch, index):
        return self.loss(batch) * (not self.is_bad(index))

    def optimizer_step(self, epoch, index, optimizer, closure):
        if self.is_bad(index) and not self.reference:
            closure()
        else:
            optimizer.step(closure)

    def on_train_batch_end(self, *_):
        self.log("after the step", 1.0, sync_dist=True)


SKIPS = {
    "a non-finite gradient, with a scheduler": Scheduled,
    "a large gradient": lambda reference: Manual(reference, factor=1e3),
    "accumulation": lambda reference: Manual(reference, every=2),
    "the first of two optimizers": lambda reference: Manual(reference, optimizers=2),
    "an overridden optimizer_step": Automatic,
}


def fit_all(rank, folder):
    found = {}
    for name, module_for in SKIPS.items():
        for reference in (False, True):
            saving = ModelCheckpoint(f"{folder}/{name}/{reference}", every_n_train_steps=4)
            strategy = SlowMoStrategy(SlowMo(sync_every=PERIOD), timeout=20 * busy())
            fitting = trainer(2, strategy, max_epochs=1, callbacks=[saving], enable_checkpointing=True)
            fitting.fit(module := module_for(reference), data(rank, 4 * BATCHES))
            found[name, reference] = fitting.global_step, strategy.report.count, numbers(module)
    return found


@pytest.mark.processes
def test_a_skipped_step_gives_the_run_of_a_step_without_gradients(tmp_path):
    first, second = run_trainers(2, fit_all, str(tmp_path))
    assert first == second
    assert [name for name in SKIPS if first[name, False] != first[name, True]] == []


def simulate(module):
    """Return the steps that Lightning and each optimizer's runtime have counted, and the warnings of skipped steps."""
    fitting = trainer(1, SimulatedStrategy(SlowMo(sync_every=PERIOD), 2))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitting.fit(module, data(0, 8 * BATCHES))
    said = [str(warning.message)[:6] for warning in caught if "has skipped an optimizer step" in str(warning.message)]
    return fitting.global_step, [runtime.steps for runtime in fitting.strategy.engine.runtimes], said


@pytest.mark.parametrize("bad", [0, 5])
def test_a_simulated_worker_counts_its_skipped_steps_and_warns_once(bad):
    assert simulate(Manual(bad=bad)) == (2 * BATCHES, [2 * BATCHES], ["Rank 1"])


def test_a_simulated_worker_counts_the_step_that_its_optimizer_step_leaves_out():
    assert simulate(Automatic(reference=False))[:2] == (2 * BATCHES, [2 * BATCHES])


def test_simulated_gossip_sends_the_same_bytes_whether_or_not_the_module_could_skip():
    def bytes_sent(module):
        trainer(1, strategy := SimulatedStrategy(Gossip(), 4)).fit(module, data(0, 8 * BATCHES))
        return strategy.report.bytes_sent

    never_skips = Automatic(reference=True)
    assert bytes_sent(never_skips) == bytes_sent(Manual(bad=None)) == bytes_sent(Regression())


class Patterned(Manual):
    """Has a backward pass in each batch, and steps the optimizers that ``pattern(epoch, batch)`` lists."""

    def __init__(self, pattern, optimizers=1):
        super().__init__(optimizers=optimizers)
        self.pattern = pattern

    def training_step(self, batch, index):
        self.manual_backward(self.loss(batch))
        for number in self.pattern(self.current_epoch, index):
            optimizer = self.optimizers()[number] if self.count > 1 else self.optimizers()
            optimizer.step()
            optimizer.zero_grad()


PATTERNS = {
    "accumulation with a short last step": (lambda _, index: [0] * (index % 5 == 4 or index == BATCHES - 1), [6]),
    "accumulation from the first batch": (lambda _, index: [0] * (index % 4 == 0), [6]),
    "optimizers that take turns": (lambda _, index: [int(index % 6 == 5)], [20, 4]),
    "an optimizer for each epoch": (lambda epoch, _: [epoch], [12, 12]),
    "one or two steps": (lambda _, index: [0] * (1 + index % 2), [36]),
    "accumulation that starts late": (lambda epoch, index: [0] * (epoch == 0 or index % 4 == 3), [BATCHES + 3]),
}


@pytest.mark.parametrize("name", PATTERNS)
def test_steps_that_no_worker_takes_do_not_count(name):
    pattern, steps = PATTERNS[name]
    assert simulate(Patterned(pattern, len(steps))) == (sum(steps), steps, [])


def test_a_step_that_every_optimizer_step_leaves_out_does_not_count_towards_the_period():
    module = Automatic(reference=False)
    module.is_bad = lambda index: index == 5
    assert simulate(module)[:2] == (2 * BATCHES, [2 * BATCHES - 2])


def test_workers_that_step_different_optimizers_have_skipped_nothing():
    module = Patterned(lambda _, index: [(index + module.trainer.strategy.own_rank) % 2], optimizers=2)
    fitting = trainer(1, SimulatedStrategy(SlowMo(sync_every=2 * BATCHES), 2))
    fitting.fit(module, data(0, 8 * BATCHES))
    assert fitting.global_step == 2 * BATCHES


class Waiting(Manual):
    """Rank 0 pauses early on until rank 1 has nearly finished, which therefore must not wait for it before."""

    def __init__(self, signal):
        super().__init__(optimizers=2)
        self.signal, self.coin = signal, random.Random(0)

    def training_step(self, batch, index):
        if (index, self.global_rank) == (BATCHES - 1, 1):
            self.signal.touch()
        deadline = time.monotonic() + 20 * busy()
        while (index, self.global_rank) == (2, 0) and not self.signal.exists():
            assert time.monotonic() < deadline
            time.sleep(0.01)
        self.manual_backward(self.loss(batch))
        for optimizer in self.optimizers():
            if self.coin.random() < 0.5:
                optimizer.step()
                optimizer.zero_grad()


def fit_irregularly(rank, folder):
    saving = ModelCheckpoint(folder, every_n_train_steps=1000)
    fitting = trainer(2, SlowMoStrategy(sync_every=100), max_epochs=1, callbacks=[saving], enable_checkpointing=True)
    fitting.fit(Waiting(folder / "arrived"), data(rank, 4 * BATCHES))


@pytest.mark.processes
def test_irregular_steps_without_a_collective_never_wait_between_syncs(tmp_path):
    run_trainers(2, fit_irregularly, tmp_path)


class Uncounted(Manual):
    """Keeps its first optimizer's steps out of ``global_step``, as GANs do."""

    def training_step(self, batch, index):
        first = self.optimizers()[0]
        first._on_before_step = first._on_after_step = lambda: None
        super().training_step(batch, index)


class SkipsAfterBackward(Manual):
    """Exchanges its gradient, and then rank 1 skips a step."""

    def training_step(self, batch, index):
        self.manual_backward(self.loss(batch))
        if not self.is_bad(index):
            self.optimizers().step()
        self.log("loss", 1.0, sync_dist=True)


def fit_with_an_uncounted_optimizer(rank):
    fitting = trainer(2, SlowMoStrategy(sync_every=PERIOD, timeout=20 * busy()), max_steps=10)
    fitting.fit(module := Uncounted(optimizers=2), data(rank, 4 * BATCHES))
    return fitting.global_step, fitting.fit_loop.batch_idx, numbers(module)


@pytest.mark.processes
def test_the_skipped_step_of_an_optimizer_that_global_step_leaves_out_is_not_added_to_it():
    first, second = run_trainers(2, fit_with_an_uncounted_optimizer)
    assert first == second
    assert first[:2] == (10, 9)


def skip_after_an_exchange(rank):
    trainer(2, SlowMoStrategy("allreduce", timeout=20 * busy())).fit(SkipsAfterBackward(), data(rank, 4 * BATCHES))


@pytest.mark.processes
def test_a_skip_after_an_exchange_of_gradients_names_the_step_and_the_idiom():
    _, error = run_trainers(2, skip_after_an_exchange, expect_failure=True)
    assert error.startswith("SyncError: Rank 1 has taken fewer steps")
    assert "step 6 is next" in error
    assert "optimizer.zero_grad() and then optimizer.step()" in error
