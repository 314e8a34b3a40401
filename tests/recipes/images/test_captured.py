"""A captured step, where a recorder of torch's operations stands in for CUDA's graphs: it replays them in place."""

from contextlib import nullcontext
from functools import partial
from itertools import count
from types import SimpleNamespace

import lightning as L
import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_slowmo import LocalSGD, SimulatedStrategy
from recipes.images import Digits, ImageClassifier, captured
from recipes.images.captured import CapturedObjective, Turn
from recipes.training.schedules import constant


class Recorder(TorchDispatchMode):
    """Like a CUDA graph: replays operations on the memory that they had, and capturing them changes nothing."""

    def __init__(self):
        super().__init__()
        self.operations, self.before = [], []

    def on(self, stream):
        self.stream = stream
        return self

    def pool(self):
        return id(self)

    def __exit__(self, *error):
        super().__exit__(*error)
        for tensor, values in reversed(self.before):
            if not torch.equal(tensor, values):
                tensor.data.copy_(values)

    def __torch_dispatch__(self, function, types, arguments=(), options=None):
        # Other tensors at the same places: a graph knows memory, and parameters may get another one.
        arguments, options = tree_map_only(torch.Tensor, torch.Tensor.detach, (arguments, options or {}))
        self.before += [(each, each.clone()) for each in tree_leaves(arguments) if isinstance(each, torch.Tensor)]
        results = function(*arguments, **options)
        self.operations.append((function, arguments, options, results))
        return results

    def replay(self):
        with torch.no_grad():
            for function, arguments, options, results in self.operations:
                again = function(*arguments, **options)
                for old, new in zip(tree_leaves(results), tree_leaves(again), strict=True):
                    if isinstance(old, torch.Tensor) and old.data_ptr() != new.data_ptr():
                        old.copy_(new)


class Stream:
    """Keeps the events for which it has waited."""

    def __init__(self):
        self.events = []
        self.wait_event, self.record_event = self.events.append, object

    def wait_stream(self, other):
        pass


@pytest.fixture
def recorded(monkeypatch):
    """Let capture work on a CPU, and count how often it is made."""
    graphs = []

    def graph():
        graphs.append(Recorder())
        return graphs[-1]

    stream = Stream()
    monkeypatch.setattr(captured, "DEVICE", "cpu")
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: Stream())
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    monkeypatch.setattr(torch.cuda, "stream", lambda stream: nullcontext())
    monkeypatch.setattr(torch.cuda, "CUDAGraph", graph)
    monkeypatch.setattr(torch.cuda, "graph", lambda graph, pool, stream, capture_error_mode: graph.on(stream))
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda device: torch.get_rng_state())
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: 0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(total_memory=2**30))
    return graphs


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))


def fit(capture, strategy, tmp_path, kind=ImageClassifier, network=network, optimizer=torch.optim.SGD, **options):
    module = kind(network(), partial(optimizer, lr=0.1, momentum=0.9), constant, capture=capture, label_smoothing=0.1)
    off = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    options = {"max_epochs": 2, "limit_train_batches": 12} | options
    trainer = L.Trainer(
        accelerator="cpu",
        devices=1,
        strategy=strategy,
        default_root_dir=tmp_path,
        precision="32-true",
        **options,
        **off,
    )
    trainer.fit(module, datamodule=Digits(16, held_out=300))
    return {name: value.clone() for name, value in module.state_dict().items()}, trainer.callback_metrics["val/loss"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize(
    "options",
    [{}, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5}],
    ids=["plain", "accumulated and clipped"],
)
def test_a_replayed_step_trains_as_an_eager_one(recorded, workers, options, tmp_path):
    def strategy():
        return "auto" if workers == 1 else SimulatedStrategy(LocalSGD(3), workers)

    values, loss = fit(False, strategy(), tmp_path, **options)
    others, other_loss = fit(True, strategy(), tmp_path, **options)
    assert len(recorded) == workers
    for name, value in values.items():
        torch.testing.assert_close(others[name], value, rtol=0, atol=1e-6)
    assert float(other_loss) == pytest.approx(float(loss), abs=1e-5)


class Clamps(L.Callback):
    def on_train_batch_start(self, trainer, module, *_):
        module.network[1].weight.data.clamp_(-0.05, 0.05)


class Flips(ImageClassifier):
    def training_step(self, batch, batch_idx):
        return super().training_step((batch[0].flip(-1), batch[1]), batch_idx)


class ZerosInPlace(torch.optim.SGD):
    def zero_grad(self):
        super().zero_grad(set_to_none=False)


@pytest.mark.parametrize(
    ("options", "events"),
    [
        ({}, 1),
        ({"callbacks": [Clamps()]}, 3),
        ({"kind": Flips}, 3),
        ({"optimizer": ZerosInPlace}, 3),
    ],
    ids=["plain", "a hook changes weights", "the module changes the batch", "an unknown optimizer"],
)
def test_graphs_run_side_by_side_unless_their_inputs_may_change_in_between(recorded, options, events, tmp_path):
    values, others = (
        fit(capture, SimulatedStrategy(LocalSGD(2), 3), tmp_path, max_epochs=1, limit_train_batches=3, **options)[0]
        for capture in (False, True)
    )
    torch.testing.assert_close(others, values, rtol=0, atol=1e-6)
    assert len({graph.stream for graph in recorded}) == 3
    assert len({graph.stream.events[-1] for graph in recorded}) == events


def test_graphs_that_draw_random_numbers_share_a_stream(recorded, tmp_path):
    strategy, short = SimulatedStrategy(LocalSGD(2), 3), {"max_epochs": 1, "limit_train_batches": 2}
    fit(True, strategy, tmp_path, network=lambda: nn.Sequential(network(), nn.Dropout()), **short)
    assert len(recorded) == 3
    assert len({graph.stream for graph in recorded}) == 1


def test_streams_are_added_only_while_their_memory_fits(recorded, monkeypatch, tmp_path):
    reserved = count(step=2**26)  # each capture takes a sixteenth of the GPU
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: next(reserved))
    fit(True, SimulatedStrategy(LocalSGD(2), 3), tmp_path, max_epochs=1, limit_train_batches=2)
    assert len({graph.stream for graph in recorded}) == 2


def of_two_batches(module):
    """The captured loss of a module, whose gradients are accumulated over two batches."""
    return CapturedObjective(
        lambda images, labels: nn.functional.cross_entropy(module(images), labels), module, lambda: Turn(batches=2)
    )


def test_a_step_is_recaptured_for_new_shapes_addresses_and_frozen_layers(recorded):
    module = network()
    objective = of_two_batches(module)

    def gradients(size):
        images, labels = torch.randn(size, 1, 8, 8), torch.randint(10, (size,))
        mine = []
        for replayed in (True, False):
            module.zero_grad()
            statistics = module[2].running_mean.clone()
            if replayed:
                objective(images, labels)
                objective.backward()
            else:
                (0.5 * nn.functional.cross_entropy(module(images), labels)).backward()
            mine.append([parameter.grad.clone() for parameter in module.parameters() if parameter.grad is not None])
            assert not torch.equal(module[2].running_mean, statistics)
        torch.testing.assert_close(*mine)

    for made, size in ((1, 4), (1, 4), (2, 6)):
        gradients(size)
        assert len(recorded) == made
    module[1].weight.data = module[1].weight.data.clone()
    gradients(6)
    assert len(recorded) == 3
    module[1].requires_grad_(False)
    gradients(6)
    assert len(recorded) == 4


def test_warming_up_leaves_buffers_as_they_are(recorded):
    module = network()
    objective = CapturedObjective(lambda images, labels: nn.functional.cross_entropy(module(images), labels), module)
    objective(torch.randn(4, 1, 8, 8), torch.zeros(4, dtype=torch.long))
    assert module[2].num_batches_tracked.item() == 1


def test_accumulated_gradients_survive_the_next_replay(recorded):
    module = network()
    objective = of_two_batches(module)
    batches = [(torch.randn(4, 1, 8, 8), torch.randint(10, (4,))) for _ in range(2)]
    objective(*batches[0])
    objective.backward()
    first = [parameter.grad.clone() for parameter in module.parameters()]
    objective(*batches[1])
    assert all(torch.equal(p.grad, value) for p, value in zip(module.parameters(), first, strict=True))
    objective.backward()
    both = [parameter.grad.clone() for parameter in module.parameters()]
    module.zero_grad()
    for batch in batches:
        (nn.functional.cross_entropy(module(batch[0]), batch[1]) / 2).backward()
    torch.testing.assert_close([parameter.grad for parameter in module.parameters()], both)


def test_gradients_have_the_memory_layout_of_their_parameters(recorded):
    module = nn.Linear(4, 6, bias=False)
    module.weight = nn.Parameter(torch.randn(4, 6).t())

    def plain(images, labels):
        return nn.functional.cross_entropy((images[:, :, None] * module.weight).sum(1), labels)

    objective, batch = CapturedObjective(plain, module), (torch.randn(5, 6), torch.randint(4, (5,)))
    expected = torch.autograd.grad(plain(*batch), module.weight)[0]
    assert expected.stride() != module.weight.stride()
    for _ in range(2):
        module.zero_grad()
        objective(*batch)
        objective.backward()
        assert module.weight.grad.stride() == module.weight.stride()
        torch.testing.assert_close(module.weight.grad, expected)


def test_a_replay_copies_only_the_batch_and_the_loss(recorded, monkeypatch):
    module = network()
    objective = CapturedObjective(lambda images, labels: nn.functional.cross_entropy(module(images), labels), module)
    batch = torch.randn(4, 64), torch.arange(4)
    objective(*batch)
    monkeypatch.setattr(recorded[0], "replay", lambda: None)
    with Recorder() as around:
        objective(*batch)
        objective.backward()
    launched = [str(function).split(".")[1] for function, *_ in around.operations]
    assert [name for name in launched if name != "detach"] == ["copy_", "copy_", "clone"]
