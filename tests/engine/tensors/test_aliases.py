"""Tensors that share memory with a trained parameter: each element is synced once, whatever happens to the tie."""

from itertools import product

import lightning as L
import pytest
import torch
from torch import nn

from lightning_slowmo import DESLOC, Engine, SimulatedStrategy, SlowMo
from lightning_slowmo.engine.tensors.aliases import overlapping
from tests.algorithms.presets import configured
from tests.algorithms.training import normal, same
from tests.on_workers import taking_turns
from tests.strategies.models import data, distance, numbers, trainer

ALGORITHMS = ["slowmo", "lean", "osgp"]


class Pair(nn.Module):
    """Two parameters on one memory, and an engine that trains them."""

    def __init__(self, workers, algorithm, optimizer=torch.optim.SGD, tied=True):
        super().__init__()
        self.a = nn.Parameter(torch.zeros(4, 3, dtype=torch.float64))
        self.b = nn.Parameter(self.a.data if tied else self.a.data.clone())
        self.optimizer, self.steps = optimizer(self.parameters(), lr=0.1), 0
        self.engine = Engine(algorithm, [self.optimizer], workers, self)

    def train_steps(self, count, *used):
        for _ in range(count):
            target = 1 + torch.tensor(normal((4, 3), self.engine.workers.rank, self.steps))
            sum((p - target).square().sum() / 2 for p in used).backward()
            self.engine.after_backward()
            self.optimizer.step()
            self.engine.after_step()
            self.zero_grad()
            self.steps += 1


def assert_equal_on_all(workers, x):
    first, *others = workers.gather_objects(x.tolist())
    assert all(other == first for other in others)


def test_shared_bytes_are_counted_exactly():
    memory = torch.zeros(6, 8)
    index = torch.arange(48).view(6, 8)
    cuts = slice(None), slice(0, 3), slice(3, None), slice(None, None, 2), slice(1, None, 2), slice(2, 2)
    for first, second in product(product(cuts, cuts), repeat=2):
        common = set(index[first].flatten().tolist()) & set(index[second].flatten().tolist())
        found = [shared for _, _, shared in overlapping([memory[first], memory[second].t()])]
        assert found == ([4 * len(common)] if common else [])


@taking_turns(2, each=ALGORITHMS)
def test_memory_is_synced_if_only_its_alias_has_gradients(workers, case):
    """As in T5, whose first parameter is only a name for the embeddings of the encoder and the decoder."""
    models = []
    for used in ("a", "b"):
        models.append(model := Pair(workers, configured(case)))
        model.c = nn.Parameter(torch.zeros(4, 3, dtype=torch.float64))
        model.optimizer.add_param_group({"params": [model.c]})
        model.train_steps(12, getattr(model, used), model.c)
    same(models[0].a.detach(), models[1].a.detach(), tolerance=0)
    assert models[0].a.mean() > 0.3


@taking_turns(2)
def test_shared_memory_is_sent_once(workers):
    payloads = []
    for tied in (True, False):
        model = Pair(workers, SlowMo(sync_every=4), tied=tied)
        model.train_steps(8, model.a, model.b)
        payloads.append(model.engine.total.payload_bytes)
    assert 2 * payloads[0] == payloads[1] > 0


@taking_turns(2, each=[*product(ALGORITHMS, ["untied", "base frozen"])])
def test_an_alias_is_still_synced_when_it_is_untied_or_its_base_is_frozen(workers, case):
    name, change = case
    model = Pair(workers, configured(name))
    model.train_steps(5, model.a, model.b)
    if change == "untied":
        model.b.data = model.b.data.clone()
    else:
        model.a.requires_grad_(False)
    model.train_steps(15, model.a, model.b)
    assert [p.data_ptr() for p in model.engine.runtimes[0].synced].count(model.b.data_ptr()) == 1
    model.engine.finish()
    assert_equal_on_all(workers, model.b)
    assert 0.5 < model.b.mean() < 1.5


@taking_turns(2, each=ALGORITHMS)
def test_parameters_may_be_tied_until_the_first_step_and_are_refused_later(workers, case):
    expected, early, late = (Pair(workers, configured(case), tied=tied) for tied in (True, False, False))
    early.b.data = early.a.data
    for model in (expected, early, late):
        model.train_steps(9, model.a, model.b)
    assert torch.equal(early.a, expected.a)
    late.b.data = late.a.data
    with pytest.raises(ValueError, match="a and b have begun to share memory during training"):
        late.train_steps(4, late.a, late.b)


@taking_turns(2, each=[DESLOC(4, 4, 4), SlowMo(sync_every=4, inner_buffers="average")])
def test_the_optimizer_state_of_an_alias_is_averaged_with_that_of_its_base(workers, case):
    model = Pair(workers, case, torch.optim.Adam)
    model.train_steps(4, model.a, model.b)
    assert_equal_on_all(workers, model.optimizer.state[model.b]["exp_avg"])


@taking_turns(2, each=ALGORITHMS)
def test_a_buffer_on_the_memory_of_a_parameter_does_not_replace_its_local_values(workers, case):
    expected, model = (Pair(workers, configured(case), tied=False) for _ in range(2))
    model.register_buffer("transposed", model.a.data.t())
    for each in (expected, model):
        each.train_steps(40, each.a, each.b)
    assert torch.equal(model.a, expected.a)


class LanguageModel(L.LightningModule):
    def __init__(self, assign):
        super().__init__()
        L.seed_everything(0, verbose=False)
        self.embed, self.head = nn.Embedding(5, 8), nn.Linear(8, 5, bias=False)
        self.embed.weight = self.head.weight
        self.load_state_dict(self.state_dict(), assign=assign)
        assert (self.embed.weight is self.head.weight) != assign

    def training_step(self, batch, _):
        tokens = batch[0].argmax(1)
        return nn.functional.cross_entropy(self.head(self.embed(tokens).tanh()), (tokens + 1) % 5)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)


@pytest.mark.parametrize("name", ["slowmo", "lean"])
def test_simulated_workers_train_and_resume_weights_that_were_tied_before_they_were_assigned(name, tmp_path):
    def fit(assign, epochs, **options):
        model, fitting = LanguageModel(assign), trainer(1, SimulatedStrategy(configured(name), 2), max_epochs=epochs)
        fitting.fit(model, data(0, 56), **options)
        fitting.save_checkpoint(tmp_path / "last.ckpt")
        return numbers(model)

    found = {}
    for assign in (False, True):
        found[assign] = fit(assign, 1) + fit(assign, 2, ckpt_path=tmp_path / "last.ckpt")
    assert distance(found[True], found[False]) < 1e-5
