"""A rank whose data have ended repeats them until the longest have, so that all ranks take the same steps."""

import itertools
import time
import warnings
from dataclasses import dataclass

import pytest
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_slowmo import SlowMoStrategy
from tests.harness import run_trainers
from tests.on_workers import timeout
from tests.strategies.models import Regression, data, numbers, trainer
from tests.strategies.streams import StatefulList, StatefulStream, Stream

pytestmark = pytest.mark.processes

LENGTHS = 3, 8
PADDED = [0, 1, 2, 0, 1, 2, 0, 1]


class Recording(Regression):
    """Trains on batches that are given by their index, and records what it sees."""

    def __init__(self, reduces=False):
        super().__init__()
        self.reduces, self.seen, self.sums, self.validations, self.has_gradient = reduces, [], [], [], []

    def setup(self, stage):
        self.batches = list(data(self.global_rank, 64))

    def training_step(self, index, batch_idx):
        self.seen.append(index)
        if self.reduces:
            self.log("index", float(index), sync_dist=True, reduce_fx="sum")
        return self.loss(self.batches[index])

    def on_after_backward(self):
        self.has_gradient.append(bool(self.net[0].weight.grad.any()))

    def on_train_batch_end(self, *_):
        self.sums += [self.trainer.callback_metrics["index"].item()] if self.reduces else []

    def on_validation_end(self):
        self.validations.append(self.global_step)


class SkipsOnce(Recording):
    """Rank 0 leaves out its second step, so rank 1 waits in each sync a batch before it."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, index, batch_idx):
        self.manual_backward(super().training_step(index, batch_idx))
        if (self.global_rank, self.current_epoch, batch_idx) != (0, 0, 1):
            self.optimizers().step()
        self.optimizers().zero_grad()


class Straggles(Recording):
    def on_train_batch_start(self, batch, batch_idx):
        time.sleep(0.3 * (self.global_rank == 1 and batch_idx == 3))


class EndsItsEpoch(Recording):
    def on_train_batch_start(self, batch, batch_idx):
        return -1 if (self.global_rank, batch_idx) == (1, 5) else None


@dataclass
class Fit:
    seen: list
    sums: list
    validations: list
    has_gradient: list
    global_step: int
    weights: list
    warnings: str


def stream(indices):
    return DataLoader(Stream(indices), batch_size=None)


def fit(loader, algorithm="slowmo", module=None, ckpt_path=None, **options):
    module, options = module or Recording(), {"limit_val_batches": 1} | options
    fitting = trainer(2, SlowMoStrategy(algorithm, sync_every=4, timeout=timeout()), **options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitting.fit(module, loader, data(9), ckpt_path=ckpt_path)
    said = "\n".join(str(each.message) for each in caught)
    records = module.seen, module.sums, module.validations, module.has_gradient
    return Fit(*records, fitting.global_step, numbers(module), said)


def fit_all(rank, folder):
    own = list(range(LENGTHS[rank]))
    found = {
        "padded by hand": fit((PADDED, own)[rank]),
        "lists": fit(own, val_check_interval=0.5),
        "streams": fit(stream(own), module=Straggles(), val_check_interval=4),
        "reloaded": fit(stream(own), reload_dataloaders_every_n_epochs=1),
        "reducing": fit(stream(own), module=Recording(reduces=True)),
        "accumulated": fit(stream(own), accumulate_grad_batches=3),
        "limited": fit(stream(own), limit_train_batches=6),
        "lean": fit(stream(own), "lean"),
        "gossip": fit(stream(own), "noloco"),
        "generator": fit(iter(own), max_epochs=1),
        "endless": fit(stream(itertools.cycle(own) if rank else own), max_steps=40),
        "skipping": fit(stream(own), module=SkipsOnce()),
        "ended by a hook": fit(stream(own), module=EndsItsEpoch(), max_epochs=1, limit_val_batches=0),
    }
    for kind in (StatefulList, StatefulStream):
        saver = ModelCheckpoint(folder / kind.__name__, "{step}", every_n_train_steps=5, save_top_k=-1)
        fit(kind(own), callbacks=saver, enable_checkpointing=True, max_epochs=1)
        found[kind.__name__] = fit(kind(own), ckpt_path=f"{saver.dirpath}/step=5.ckpt", max_epochs=1)
    return found


@pytest.fixture(scope="module")
def fits(tmp_path_factory):
    short, long = run_trainers(2, fit_all, tmp_path_factory.mktemp("fits"))
    assert [name for name in short if short[name].weights != long[name].weights] == []
    return {name: (short[name], long[name]) for name in short}


@pytest.mark.parametrize("name", ["lists", "streams", "reloaded", "reducing", "accumulated", "lean", "gossip"])
def test_the_shorter_data_are_repeated_until_the_longer_have_ended(fits, name):
    short, long = fits[name]
    assert (short.seen, long.seen) == (PADDED * 2, [*range(8)] * 2)
    assert short.global_step == long.global_step == (6 if name == "accumulated" else 16)
    assert short.validations == long.validations != []


@pytest.mark.parametrize("name", ["lists", "streams"])
def test_weights_and_validations_are_those_of_loaders_that_were_padded_by_hand(fits, name):
    assert fits[name][0].weights == fits["padded by hand"][0].weights
    assert fits[name][0].validations == [4, 8, 12, 16]


def test_sync_dist_reduces_in_repeated_batches_too(fits):
    short, long = fits["reducing"]
    assert short.sums == long.sums == [own + other for other, own in enumerate(PADDED)] * 2


def test_a_stream_that_ends_before_limit_train_batches_is_repeated_up_to_it(fits):
    assert [each.seen for each in fits["limited"]] == [PADDED[:6] * 2, [*range(6)] * 2]


def test_a_generator_is_followed_by_batches_without_a_gradient(fits):
    short, long = fits["generator"]
    assert short.has_gradient == [True] * 3 + [False] * 5
    assert (long.seen, long.has_gradient) == ([*range(8)], [True] * 8)


def test_a_rank_warns_if_another_stream_seems_endless(fits):
    assert fits["endless"][0].global_step == 40
    assert [name for name, (short, _) in fits.items() if "limit_train_batches=..." in short.warnings] == ["endless"]


def test_a_rank_that_has_skipped_a_step_joins_the_sync_that_keeps_the_other_from_its_next_batch(fits):
    assert [each.seen for each in fits["skipping"]] == [PADDED * 2, [*range(8)] * 2]


def test_a_rank_does_not_wait_for_one_whose_hook_has_ended_the_epoch(fits):
    short, long = fits["ended by a hook"]
    assert (short.seen[:5], long.seen) == (PADDED[:5], [*range(5)])


def test_loaders_with_a_state_resume_at_their_own_positions(fits):
    assert [each.seen for each in fits["StatefulList"]] == [PADDED[5:], [5, 6, 7]]
    # Lightning saves a stream's state after it has prefetched a batch, as under DDP.
    assert [each.seen for each in fits["StatefulStream"]] == [PADDED[6:], [6, 7]]


def fit_with_an_empty_stream(rank):
    with pytest.raises((ValueError, RuntimeError), match="Rank 1 has no training batches"):
        fit(stream([] if rank else [0, 1]))


def test_a_rank_without_any_batch_is_an_error_on_all_ranks():
    run_trainers(2, fit_with_an_empty_stream)
