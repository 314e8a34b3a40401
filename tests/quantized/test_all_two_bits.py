"""Two bits from the spans to every loop: which elements take them, equal bits everywhere, resumes and refusals."""

from copy import deepcopy
from functools import cache, partial
from tempfile import TemporaryDirectory
from unittest.mock import patch

import lightning as L
import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Muon
from torch.utils.data import DataLoader

from lightning_slowmo import (
    Engine,
    Quantized,
    QuantizedStrategy,
    Workers,
    local_steps,
    register_quantized_fsdp_hook,
    register_quantized_hook,
    together,
)
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.quantized import spans as spans_module
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.spans import cut
from tests.algorithms.quantized_reference import quantize, quantize_tile, random_words
from tests.harness import run, run_trainers
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import digest, weights

# The elements of a gradient -------------------------------------------------------------------------------------------


@pytest.mark.core
@pytest.mark.parametrize(
    ("parameter", "in_tiles"),
    [
        (torch.empty(128, 192), 128 * 192),
        (torch.empty(130, 200), 128 * 192),
        (torch.empty(200, 130).T, 192 * 128),
        (torch.empty(64, 320), 64 * 320),
        (torch.empty(64, 8, 3, 3), 64 * 64),
        (torch.empty(8, 64, 3, 3).to(memory_format=torch.channels_last), 64 * 64),
        (torch.empty(4, 32, 64), 128 * 64),
        (torch.empty(64, 32, dtype=torch.complex64), 64 * 64),
        *((torch.empty(shape), 0) for shape in [(8, 4096), (4096, 8), (63, 64), (8192,), (1, 8192, 1), (0, 64)]),
    ],
    ids=lambda value: str(getattr(value, "shape", "")),
)
@pytest.mark.parametrize("most", [3000, 10**6])
def test_each_element_is_sent_once_with_a_word_of_its_own_however_it_is_cut(parameter, in_tiles, most, monkeypatch):
    monkeypatch.setattr(spans_module, "WIDEST", 256)
    all_reduce = QuantizedAllReduce(Quantized(2), [parameter])
    places = torch.arange(parameter.numel() * (1 + parameter.is_complex()))

    def words_and_places(spans):
        rows = ((span.group, span.of(places).reshape(-1, 64)) for span in spans if span.group is not None)
        return sorted((first + i, row.tolist()) for first, groups in rows for i, row in enumerate(groups))

    whole = all_reduce.spans([parameter])
    spans = [span for part in all_reduce.by_bits(whole) for piece in cut(part, most) for span in piece]
    assert sorted(place for span in spans for place in span.of(places).flatten().tolist()) == places.tolist()
    assert sum(span.length for span in spans if span.is_tiled) == in_tiles
    assert words_and_places(spans) == words_and_places(whole)
    assert [word for word, _ in words_and_places(spans)] == [*range(all_reduce.groups)]


def all_reduced(gradients, make_module, optimizer=SGD, **settings):
    """Return the gradients of a module on each simulated worker after an all-reduce of those that are given."""

    def step(workers):
        module = make_module()
        engine = Engine(Quantized(2, **settings), [optimizer(module.parameters(), 0.1)], workers, module)
        for p, gradient in zip(module.parameters(), gradients[workers.rank], strict=True):
            p.grad = gradient.clone()
        engine.after_backward()
        return [p.grad.numpy() for p in module.parameters()]

    return together(Workers.simulated(len(gradients)), step)


@pytest.mark.core
@pytest.mark.parametrize("kernels", ["", "plain"])
def test_tiles_have_2_bits_edges_4_and_tables_8_as_in_numpy_and_vectors_are_exact(kernels, monkeypatch):
    def module():
        return nn.Sequential(nn.Linear(66, 96), nn.Embedding(64, 64))

    def in_both_phases(rounding, index, part):
        mean = np.mean([rounding(part(each[index].numpy()), rank) for rank, each in enumerate(gradients)], 0, float)
        return rounding(mean, -1)

    def groups(bits, first, x, rank):
        words, columns = random_words(0, rank, 0, 99 + 64)
        return quantize(x.reshape(-1, 64), bits, words[first:][: x.size // 64], columns).reshape(x.shape)

    def tile(x, rank):
        return quantize_tile(x, random_words(0, rank, 0, 99 + 64)[0][:64])[0]

    monkeypatch.setenv(SWITCH, kernels)
    torch.manual_seed(0)
    gradients = [[torch.randn_like(p) for p in module().parameters()] for _ in range(3)]
    with patch("lightning_slowmo.algorithms.quantized.rank_zero_info") as log:
        (weight, bias, table), *others = all_reduced(gradients, module)
    assert all(np.array_equal(*pair) for other in others for pair in zip(other, (weight, bias, table), strict=True))
    assert np.array_equal(weight[:64, 64:], in_both_phases(partial(groups, 4, 64), 0, lambda x: x[:64, 64:]))
    assert np.array_equal(weight[64:], in_both_phases(partial(groups, 4, 66), 0, lambda x: x[64:]))
    assert np.array_equal(table, in_both_phases(partial(groups, 8, 99), 2, lambda x: x))
    assert np.array_equal(bias, in_both_phases(lambda x, _: x, 1, lambda x: x).astype(np.float32))
    # numpy has no scales in bfloat16, so some codes of the mean flip. Other signs would give a difference of 0.26.
    expected = in_both_phases(tile, 0, lambda x: x[:64, :64])
    assert np.square(weight[:64, :64] - expected).mean() < 0.02 * np.square(expected).mean()
    mean_bits = (4096 * 2.375 + 2240 * 4.25 + 96 * 32 + 4096 * 8.25) / (4096 + 2240 + 96 + 4096)
    assert f"2 bits ({mean_bits:.2f} per element with scales, edges, vectors and tables)" in log.call_args.args[0]


@pytest.mark.core
def test_zero_rows_and_columns_stay_zero_and_one_workers_overflow_shows_on_all():
    gradients = [[torch.randn(130, 130)] for _ in range(3)]
    for (gradient,) in gradients:
        gradient[[3, 129]], gradient[:, [70, 129]] = 0, 0
    for (mean,) in all_reduced(gradients, partial(nn.Linear, 130, 130, False)):
        assert np.array_equal(mean[:, :128].any(1), gradients[0][0].any(1))
        assert np.array_equal(mean.any(0), gradients[0][0].any(0))
    gradients[1][0][100, 5] = torch.inf
    assert all(np.isnan(mean[100, 5]) for (mean,) in all_reduced(gradients, partial(nn.Linear, 130, 130, False)))


@pytest.mark.core
def test_simulated_workers_refuse_another_optimizer_and_error_feedback():
    reduce = partial(all_reduced, [[torch.ones(64, 64)]] * 2, partial(nn.Linear, 64, 64, False), Muon)
    with pytest.raises(ValueError, match=r"Muon is not known to be elementwise.*error_feedback=False"):
        reduce()
    with pytest.raises(ValueError, match="no error feedback"):
        reduce(error_feedback=True)
    assert reduce(error_feedback=False)[0][0].mean() == pytest.approx(1, abs=0.1)


# The loops ------------------------------------------------------------------------------------------------------------


class Network(nn.Sequential):
    """Tiles, both kinds of edges, thin matrices and vectors."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(8, 130), nn.Tanh(), nn.Linear(130, 200), nn.Tanh(), nn.Linear(200, 64))

    def forward(self, x):
        return super().forward(x).square().mean()


class Module(L.LightningModule):
    def __init__(self, optimizer=SGD):
        super().__init__()
        self.network, self.kind = Network(), optimizer

    def training_step(self, batch):
        return self.network(batch)

    def configure_optimizers(self):
        return self.kind([p for p in self.parameters() if p.dim() > 1 or self.kind is SGD], 0.1)


def batches(rank):
    return torch.randn(4, 5, 8, generator=torch.Generator().manual_seed(rank))


def train(model, rank, optimizer=None, backward=torch.Tensor.backward):
    optimizer = optimizer or SGD(model.parameters(), 0.1)
    for batch in batches(rank):
        optimizer.zero_grad()
        backward(model(batch))
        optimizer.step()
    return model


def with_the_hook(rank, bits=2, node=None, **options):
    model = DistributedDataParallel(Network(), **options)
    register_quantized_hook(model, bits, node=node)
    return train(model, rank)


def with_local_steps(rank):
    model = DistributedDataParallel(Network())
    with local_steps(model, optimizer := SGD(model.parameters(), 0.1), "quantized_2bit"):
        return train(model, rank, optimizer)


def with_fabric(rank):
    fabric = L.Fabric(accelerator="cpu", devices=2, strategy="quantized_2bit")
    fabric.launch()
    model, optimizer = fabric.setup(network := Network(), SGD(network.parameters(), 0.1))
    return train(model, rank, optimizer, fabric.backward)


def with_the_trainer(rank, strategy="quantized_2bit", epochs=1, resume=None, save=None, optimizer=SGD):
    fitting = trainer(2, strategy, max_epochs=epochs)
    fitting.fit(module := Module(optimizer), DataLoader(batches(rank), None), ckpt_path=resume)
    if save:
        fitting.save_checkpoint(save)
    return module


def with_simulated_workers(size):
    def work(workers):
        model = models[workers.rank]
        engine = Engine(Quantized(2), [optimizer := SGD(model.parameters(), 0.1)], workers, model)
        for batch in batches(workers.rank):
            optimizer.zero_grad()
            model(batch).backward()
            engine.after_backward()
            optimizer.step()
            engine.after_step()

    models = [Network() for _ in range(size)]
    together(Workers.simulated(size), work)
    return models[0]


def refusal(function):
    try:
        function()
    except ValueError as error:
        return str(error)


def on_two_ranks(rank, folder):
    fit, two, four = partial(with_the_trainer, rank), f"{folder}/2.ckpt", f"{folder}/4.ckpt"
    models = {"trainer": fit(save=two), "four bits": fit("quantized", save=four), "fabric": with_fabric(rank)}
    models |= {"hook": with_the_hook(rank), "buckets": with_the_hook(rank, bucket_cap_mb=0.001)}
    models |= {"local steps": with_local_steps(rank), "whole": fit(epochs=2), "resumed": fit(epochs=2, resume=two)}
    models |= {"by the other name": fit("quantized", 2, two), "to 4": fit(QuantizedStrategy(4), 2, two)}
    models |= {"to 2": fit(epochs=2, resume=four), "with 4": fit("quantized", 2, four)}
    models["allowed"] = fit(QuantizedStrategy(2, error_feedback=False), optimizer=Muon)
    model = DistributedDataParallel(Network())
    register_quantized_hook(model, 2)
    muon = Muon([p for p in model.parameters() if p.dim() > 1])
    refusals = refusal(partial(fit, optimizer=Muon)), refusal(partial(train, model, rank, muon))
    return {name: digest(each) for name, each in models.items()}, refusals, digest(model)


@cache
def two_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, on_two_ranks, folder)


@pytest.mark.processes
def test_every_loop_and_rank_ends_with_the_same_bits_whatever_the_buckets():
    (found, *_), (other, *_) = two_ranks()
    assert found == other
    assert found["trainer"] != found["four bits"]
    assert {found[loop] for loop in ("hook", "buckets", "fabric", "local steps")} == {found["hook"]}
    assert found["trainer"] == digest(with_simulated_workers(2))


@pytest.mark.processes
def test_a_resume_is_exact_and_may_change_the_bits():
    found = two_ranks()[0][0]
    assert found["resumed"] == found["whole"]
    assert found["by the other name"] == found["to 4"]
    assert len({found[name] for name in ("whole", "to 4", "to 2", "with 4")}) == 4


@pytest.mark.processes
def test_another_optimizer_is_refused_before_its_first_step_unless_the_user_allows_it():
    for found, refusals, after_the_refusal in two_ranks():
        assert all("Muon is not known to be elementwise" in text for text in refusals)
        assert after_the_refusal == digest(Network()) != found["allowed"]


def sharded(rank, mesh, bits):
    """Return the shards after some steps, whether a resume repeats the next ones, and the bytes of a step."""

    def start():
        model = fully_shard(Network(), mesh=mesh["shard"])
        return model, register_quantized_fsdp_hook(model, mesh, bits)

    def shards(model):
        return torch.cat([local_shard(p.detach()).flatten() for p in model.parameters()]).tolist()

    (model, hook), (again, new_hook) = start(), start()
    again.load_state_dict(deepcopy(train(model, rank).state_dict()))
    new_hook.load_state_dict(hook.state_dict())
    whole = torch.cat([p.full_tensor().detach().flatten() for p in model.parameters()])
    return whole, shards(train(model, rank)) == shards(train(again, rank)), hook.bytes_sent


def on_two_nodes_of_two(rank):
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    found = {"exact": weights(train(DistributedDataParallel(Network()), rank))}
    found["nodes"] = weights(with_the_hook(rank, node=rank // 2))
    found["buckets"] = weights(with_the_hook(rank, node=rank // 2, bucket_cap_mb=0.001))
    found["unequal nodes"] = weights(with_the_hook(rank, node=rank // 3))
    found["shards"], resumes, sent = sharded(rank, mesh, 2)
    return {name: each.numpy() for name, each in found.items()}, resumes, sent / sharded(rank, mesh, 4)[2]


@pytest.mark.processes
def test_nodes_and_shards_agree_and_follow_the_exact_all_reduce():
    ranks, initial = run(4, on_two_nodes_of_two), weights(Network()).numpy()
    found = ranks[0][0]
    assert np.array_equal(found["nodes"], found["buckets"])
    for name in "nodes", "unequal nodes", "shards":
        assert all(np.array_equal(other[name], found[name]) for other, *_ in ranks)
        assert 0.005 < np.square(found[name] - found["exact"]).sum() / np.square(found["exact"] - initial).sum() < 0.15
    assert all(resumes and share_of_4_bits < 0.95 for _, resumes, share_of_4_bits in ranks)
