"""A rank whose data have ended pads them until the longest have, so that all ranks take the same steps."""

import itertools
import time
import warnings
from dataclasses import dataclass

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_slowmo import SlowMoStrategy
from tests.harness import run_trainers
from tests.on_workers import timeout
from tests.strategies.models import Regression, data, numbers, trainer
from tests.strategies.streams import StatefulList, StatefulStream, Stream

pytestmark = pytest.mark.processes

LENGTHS = 3, 8
PADDED, IDLE = [0, 1, 2, 0, 1, 2, 0, 1], [0, 1, 2, 2, 2, 2, 2, 2]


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


class Counts(Recording):
    """Counts its forward passes in a buffer, and in one that it assigns anew."""

    def __init__(self):
        super().__init__()
        self.register_buffer("in_place", torch.zeros(()))
        self.register_buffer("assigned", torch.zeros(()))

    def training_step(self, index, batch_idx):
        self.in_place, self.assigned = self.in_place.add_(1), self.assigned + 1
        return super().training_step(index, batch_idx)

    def on_train_batch_end(self, *_):
        self.sums.append([self.in_place.item(), self.assigned.item()])


class Boxed:
    """A batch that Lightning passes on as it is."""

    def __init__(self, index):
        self.values = {"index": torch.tensor(index)}


class Consumes(Recording):
    def training_step(self, batch, batch_idx):
        index = batch.values.pop("index")
        loss = super().training_step(int(index), batch_idx)
        index += 1
        return loss


def boxed(sampler):
    return DataLoader(range(8), None, sampler=sampler, collate_fn=Boxed)


class Passes:
    """A sampler or a stream's content that counts its passes, and may claim more batches than it has."""

    def __init__(self, indices, length=None):
        self.indices, self.length, self.count = indices, length or len(indices), 0

    def __iter__(self):
        self.count += 1
        yield from self.indices

    def __len__(self):
        return self.length


@dataclass
class Fit:
    seen: list
    sums: list
    validations: list
    has_gradient: list
    global_step: int
    weights: list
    warnings: str
    buffers: dict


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
    buffers = {name: t.item() for name, t in module.named_buffers(recurse=False)}
    return Fit(*records, fitting.global_step, numbers(module), said, buffers)


def fit_all(rank, folder):
    own = list(range(LENGTHS[rank]))
    counting = {name: Passes(own) for name in ("streams", "sampler")}
    found = {
        "padded by hand": fit((PADDED, own)[rank]),
        "lists": fit(own, val_check_interval=0.5),
        "streams": fit(stream(counting["streams"]), module=Straggles(), val_check_interval=4),
        "DataLoader": fit(DataLoader(own, None), use_distributed_sampler=False),
        "sampler": fit(DataLoader(range(8), None, sampler=counting["sampler"]), use_distributed_sampler=False),
        "short sampler": fit(DataLoader(range(8), None, sampler=Passes(own, 8)), use_distributed_sampler=False),
        "consumed stream": fit(DataLoader(Stream(own), None, collate_fn=Boxed), module=Consumes()),
        "consumed sampler": fit(boxed(Passes(own)), module=Consumes(), use_distributed_sampler=False),
        "consumed short sampler": fit(boxed(Passes(own, 8)), module=Consumes(), use_distributed_sampler=False),
        "no sync at the end": fit(stream(own[:7]), module=Counts(), max_epochs=1),
        "idle rank 0": fit(stream(own), "lean", Counts(), limit_val_batches=0),
        "buffers": fit(stream(range(LENGTHS[1 - rank])), module=Counts(), max_epochs=1),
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
    assert [each.count for each in counting.values()] == [2, 2]
    for kind in (StatefulList, StatefulStream):
        saver = ModelCheckpoint(folder / kind.__name__, "{step}", every_n_train_steps=5, save_top_k=-1)
        fit(kind(own), callbacks=saver, enable_checkpointing=True, max_epochs=1)
        found[kind.__name__] = fit(kind(own), ckpt_path=f"{saver.dirpath}/step=5.ckpt", max_epochs=2)
    return found


@pytest.fixture(scope="module")
def fits(tmp_path_factory):
    short, long = run_trainers(2, fit_all, tmp_path_factory.mktemp("fits"))
    assert [name for name in short if short[name].weights != long[name].weights] == []
    return {name: (short[name], long[name]) for name in short}


REPEATING = "lists", "DataLoader"
IDLING = "streams", "sampler", "reloaded", "reducing", "accumulated", "lean", "gossip"


@pytest.mark.parametrize("name", [*REPEATING, *IDLING])
def test_the_shorter_data_are_padded_until_the_longer_have_ended(fits, name):
    short, long = fits[name]
    assert (short.seen, long.seen) == ((PADDED if name in REPEATING else IDLE) * 2, [*range(8)] * 2)
    assert short.global_step == long.global_step == (6 if name == "accumulated" else 16)
    assert short.validations == long.validations != []


def test_an_idle_step_gets_a_batch_that_no_step_has_changed(fits):
    assert fits["consumed stream"][0].seen == fits["consumed sampler"][0].seen == IDLE * 2


@pytest.mark.parametrize("name", ["short sampler", "consumed short sampler"])
def test_a_loader_that_ends_before_its_length_lends_its_first_batch(fits, name):
    assert [each.seen for each in fits[name]] == [[0, 1, 2, 0, 0, 0, 0, 0] * 2, [*range(8)] * 2]


def test_the_averaged_model_has_the_buffers_of_a_worker_that_was_not_idle(fits):
    assert [each.buffers for each in fits["no sync at the end"]] == [{"in_place": 7, "assigned": 7}] * 2


def test_weights_and_validations_are_those_of_loaders_that_were_padded_by_hand(fits):
    assert fits["lists"][0].weights == fits["padded by hand"][0].weights
    assert fits["lists"][0].validations == fits["streams"][0].validations == [4, 8, 12, 16]


def test_sync_dist_reduces_in_idle_batches_too(fits):
    short, long = fits["reducing"]
    assert short.sums == long.sums == [own + other for other, own in enumerate(IDLE)] * 2


def test_a_stream_that_ends_before_limit_train_batches_is_padded_up_to_it(fits):
    assert [each.seen for each in fits["limited"]] == [[0, 1, 2, 0, 0, 0] * 2, [*range(6)] * 2]


@pytest.mark.parametrize(("name", "epochs"), [("generator", 1), ("streams", 2), ("sampler", 2)])
def test_idle_batches_have_no_gradient(fits, name, epochs):
    short, long = fits[name]
    assert short.has_gradient == ([True] * 3 + [False] * 5) * epochs
    assert long.has_gradient == [True] * 8 * epochs


def test_idle_batches_change_no_buffer(fits):
    assert fits["buffers"][1].sums == [[count] * 2 for count in (1, 2, 3, 3, 3, 3, 3, 3)]


def test_buffers_follow_a_worker_that_is_not_idle(fits):
    assert fits["idle rank 0"][1].sums == [[count] * 2 for count in range(1, 17)]


def test_a_rank_warns_if_another_stream_seems_endless(fits):
    assert fits["endless"][0].global_step == 40
    assert [name for name, (short, _) in fits.items() if "limit_train_batches=..." in short.warnings] == ["endless"]


def test_a_rank_that_has_skipped_a_step_joins_the_sync_that_keeps_the_other_from_its_next_batch(fits):
    assert [each.seen for each in fits["skipping"]] == [IDLE * 2, [*range(8)] * 2]


def test_a_rank_does_not_wait_for_one_whose_hook_has_ended_the_epoch(fits):
    short, long = fits["ended by a hook"]
    assert (short.seen[:5], long.seen) == (IDLE[:5], [*range(5)])


def test_loaders_with_a_state_resume_at_their_own_positions_and_the_next_epoch_is_whole(fits):
    assert (fits["StatefulList"][0].seen, fits["StatefulList"][1].seen[:3]) == ([0, 0, 0, *IDLE], [5, 6, 7])
    # Lightning saves a stream's state after it has prefetched a batch, as under DDP.
    assert [each.seen for each in fits["StatefulStream"]] == [[0, 0, *IDLE], [6, 7, *range(8)]]
    assert fits["StatefulList"][0].has_gradient[:4] == [False, False, False, True]


def fit_with_an_empty_stream(rank):
    with pytest.raises((ValueError, RuntimeError), match="Rank 1 has no training batches"):
        fit(stream([] if rank else [0, 1]))


def test_a_rank_without_any_batch_is_an_error_on_all_ranks():
    run_trainers(2, fit_with_an_empty_stream)
