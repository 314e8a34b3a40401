"""``quantized`` chooses its precision from the optimizers in every loop, and a resume keeps that choice."""

import weakref
from functools import cache, partial
from tempfile import TemporaryDirectory
from unittest.mock import patch

import lightning as L
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.core.optimizer import LightningOptimizer
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import LBFGS, SGD, Adam, AdamW, Muon, RMSprop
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
from lightning_slowmo.quantized.precision import classify, is_elementwise
from tests.harness import run_trainers

FOUR = {"bits": 4, "error_feedback": False}
EIGHT = {"bits": 8, "error_feedback": False}
CAREFUL = {"bits": 8, "error_feedback": True}


class Renamed(AdamW):
    pass


class Unknown(SGD):
    """Has a step of its own, as a preconditioner that is derived from SGD does."""

    def step(self, closure=None):
        return super().step(closure)


class Lookahead(Unknown):
    pass


def holding(outer, inner):
    def make(parameters):
        wrapper = outer(parameters)
        wrapper.optimizers = [weakref.proxy(set()), inner(parameters)]
        return wrapper

    return make


@pytest.mark.core
@pytest.mark.parametrize(
    ("make", "expected"),
    [
        *((kind, True) for kind in (SGD, Adam, RMSprop, Renamed, holding(Lookahead, Adam))),
        (lambda parameters: LightningOptimizer(Adam(parameters)), True),
        *((kind, False) for kind in (Muon, LBFGS, Unknown, Lookahead, type("AdamW", (Unknown,), {}))),
        *((holding(*kinds), False) for kinds in ((Lookahead, Muon), (SGD, Muon), (Unknown, Adam))),
        (lambda parameters: LightningOptimizer(Muon(parameters)), False),
    ],
)
def test_only_known_steps_are_elementwise_also_within_wrappers(make, expected):
    assert is_elementwise(classify([make([nn.Parameter(torch.zeros(8, 8))])])) == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        *((f"pytorch_optimizer.{name}", True) for name in ("AdaFactor", "AdaMax", "AdaDelta", "ScheduleFreeAdamW")),
        *((name, True) for name in ("schedulefree.AdamWScheduleFreeClosure", "torchdistx.AnyPrecisionAdamW")),
        *((name, True) for name in ("timm.Adopt", "timm.MADGRAD")),
        *((name, False) for name in ("timm.AdamP", "timm.Muon", "pytorch_optimizer.SOAP", "own.Adopt")),
    ],
)
def test_other_libraries_optimizers_are_known_by_package_and_name(name, expected):
    package, name = name.split(".")
    kind = type(name, (Unknown,), {"__module__": f"{package}.optim", "step": lambda self: None})
    assert is_elementwise(classify([kind([nn.Parameter(torch.zeros(8, 8))])])) == expected


@pytest.mark.parametrize("inner", [Adam, Muon])
def test_the_offloaded_optimizer_decides(inner):
    kind = pytest.importorskip("torchao.optim").CPUOffloadOptimizer
    optimizer, p = kind.__new__(kind), nn.Parameter(torch.zeros(8, 8))  # its constructor needs a GPU
    optimizer.optim_dict = {p: inner([p])}
    assert is_elementwise(classify([optimizer])) == (inner is Adam)


class Network(nn.Module):
    def __init__(self, tied=True):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.hidden, self.head = nn.Embedding(8, 32), nn.Linear(32, 32, False), nn.Linear(32, 8, False)
        if tied:
            self.head.weight = self.table.weight

    def forward(self, tokens):
        return self.head(self.hidden(self.table(tokens)).tanh()).square().mean()


def batches(rank):
    return torch.randint(8, (4, 5), generator=torch.Generator().manual_seed(rank))


def weights(model):
    return [local_shard(p).tolist() for p in model.parameters()]


def train(model, optimizer, data, backward=torch.Tensor.backward):
    for batch in data:
        optimizer.zero_grad()
        backward(model(batch))
        optimizer.step()
    return weights(model)


def with_the_hook(rank, kind, tied=True, steps=4, **settings):
    model = DistributedDataParallel(Network(tied))
    register_quantized_hook(model, **settings)
    return train(model, kind(model.parameters(), 0.1), batches(rank)[:steps])


@cache
def two_replicas():
    return dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))


def with_the_sharded_hook(rank, kind, tied=True, steps=4, **settings):
    mesh = two_replicas()
    model = fully_shard(Network(tied), mesh=mesh["shard"])
    register_quantized_fsdp_hook(model, mesh, **settings)
    return train(model, kind(model.parameters(), 0.1), batches(rank)[:steps])


def with_local_steps(rank, kind, **settings):
    model = DistributedDataParallel(Network())
    with local_steps(model, optimizer := kind(model.parameters(), 0.1), "quantized", **settings):
        return train(model, optimizer, batches(rank))


def with_fabric(rank, kind):
    fabric = L.Fabric(accelerator="cpu", devices=2, strategy="quantized")
    fabric.launch()
    model = fabric.setup_module(Network())
    optimizer = fabric.setup_optimizers(kind(model.parameters(), 0.1))
    return train(model, optimizer, batches(rank), fabric.backward)


class Module(L.LightningModule):
    def __init__(self, kind, tied):
        super().__init__()
        self.kind, self.network = kind, Network(tied)

    def training_step(self, batch):
        return self.network(batch)

    def configure_optimizers(self):
        return self.kind(self.parameters(), 0.1)


def with_the_trainer(rank, kind, tied=True, epochs=1, resume=None, save=None, **settings):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    quiet |= {"use_distributed_sampler": False, "max_epochs": epochs}
    trainer = L.Trainer(accelerator="cpu", devices=2, strategy=QuantizedStrategy(**settings), **quiet)
    trainer.fit(module := Module(kind, tied), DataLoader(batches(rank), None), ckpt_path=resume)
    if save:
        trainer.save_checkpoint(save)
    return weights(module)


def without_a_precision(rank, path):
    """Resume a run over Muon from a checkpoint that has only DDP's entries."""
    fit = partial(with_the_trainer, rank, Muon, tied=False)
    fit(save=path)
    checkpoint = torch.load(path, weights_only=True)
    torch.save({key: value for key, value in checkpoint.items() if "quantized" not in key}, f"{path}{rank}")
    return [fit(epochs=2, resume=f"{path}{rank}", **settings) for settings in ({}, CAREFUL, FOUR)]


def bytes_per_step(rank, kinds, saved=None, sharded=False):
    """Return the bytes of steps that each have a new optimizer, and the hook's state."""
    if sharded:
        mesh = two_replicas()
        hook = register_quantized_fsdp_hook(model := fully_shard(Network(), mesh=mesh["shard"]), mesh)
    else:
        hook = register_quantized_hook(model := DistributedDataParallel(Network()))
    if saved:
        hook.load_state_dict(saved)
    sent = []
    for kind in kinds:
        before = hook.bytes_sent
        model(batches(rank)[0]).backward()
        kind(model.parameters(), 0.0).step()
        sent.append(hook.bytes_sent - before)
    return sent, hook.state_dict()


LOOPS = with_the_trainer, with_fabric, with_local_steps, with_the_hook  # the Trainer starts the process group


def scenarios(rank, folder):
    found = {(loop.__name__, kind): loop(rank, kind) for loop in LOOPS for kind in (Adam, Unknown)}
    for hook in with_the_hook, with_the_sharded_hook:
        by_default = [hook(rank, Adam), hook(rank, Unknown), hook(rank, Unknown, bits=4)]
        given = [hook(rank, Adam, **FOUR), hook(rank, Unknown, **CAREFUL), hook(rank, SGD, bits=4, error_feedback=True)]
        found[hook.__name__] = by_default, given
        found[hook.__name__, "table"] = [hook(rank, SGD, False, 1, **settings) for settings in ({}, FOUR, EIGHT)]
    found["trainer"] = [with_the_trainer(rank, Adam, **FOUR), with_the_trainer(rank, Unknown, **CAREFUL)]
    found["explicit"] = with_the_hook(rank, Unknown, **FOUR), with_the_hook(rank, SGD)
    found["differing"] = with_the_hook(rank, (SGD, Unknown)[rank])
    for sharded in False, True:
        found["late", sharded], saved = bytes_per_step(rank, [Adam, Adam, Unknown, Adam, Adam], None, sharded)
        found["resumed", sharded], _ = bytes_per_step(rank, [Adam, Adam], saved, sharded)
        in_turns = [(Unknown, Adam)[(rank + step) % 2] for step in range(4)]
        found["alone", sharded], _ = bytes_per_step(rank, [Adam, *in_turns, Adam], None, sharded)
    found["ddp"] = without_a_precision(rank, f"{folder}/old.ckpt")
    return found


@cache
def two_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, scenarios, folder)


@pytest.mark.processes
class TestProcesses:
    @pytest.mark.parametrize("hook", ["with_the_hook", "with_the_sharded_hook"])
    def test_a_hook_finds_its_optimizer_before_the_first_all_reduce(self, hook):
        by_default, given = two_ranks()[0][hook]
        assert by_default == given
        assert given[1] != given[2]

    @pytest.mark.parametrize("loop", [loop.__name__ for loop in LOOPS])
    def test_every_loop_chooses_alike(self, loop):
        found = two_ranks()[0]
        given = found["trainer"] if loop == "with_the_trainer" else found["with_the_hook"][1][:2]  # other noise
        assert [found[loop, Adam], found[loop, Unknown]] == given

    @pytest.mark.parametrize("hook", ["with_the_hook", "with_the_sharded_hook"])
    def test_only_an_untied_table_has_eight_bits_under_sgd(self, hook):
        (table, *dense), four, eight = two_ranks()[0][hook, "table"]
        assert table == eight[0] != four[0]
        assert dense == four[1:] != eight[1:]

    def test_explicit_settings_win(self):
        over_unknown, over_sgd = two_ranks()[0]["explicit"]
        assert over_unknown == over_sgd

    def test_all_ranks_take_the_strictest_choice(self):
        assert all(found["differing"] == found["with_the_hook", Unknown] for found in two_ranks())

    @pytest.mark.parametrize("sharded", [False, True])
    def test_a_later_optimizer_changes_the_precision_and_a_resume_keeps_it(self, sharded):
        for found in two_ranks():
            eight, _, four, *_ = sent = found["late", sharded]
            assert four < 0.6 * eight
            assert sent == [eight, eight, four, four, eight]
            assert found["resumed", sharded] == [eight] * 2

    @pytest.mark.parametrize("sharded", [False, True])
    def test_an_optimizer_that_one_rank_alone_creates_changes_nothing(self, sharded):
        for found in two_ranks():
            eight, _, four, *_ = found["late", sharded]
            assert found["alone", sharded] == [eight, eight, four, four, four, four]

    def test_a_checkpoint_without_a_precision_gets_that_of_a_new_run(self):
        by_default, careful, four = two_ranks()[0]["ddp"]
        assert by_default == careful != four


def simulated(config, kinds):
    """Train the table and the dense layers with an optimizer each."""

    def work(workers):
        model = models[workers.rank]
        table, *dense = model.parameters()
        optimizers = [kinds[0]([table], 0.1), kinds[1](dense, 0.1)]
        engine = Engine(config, optimizers, workers, model)
        model(batches(workers.rank)[0]).backward()
        engine.after_backward()
        return [p.grad.tolist() for p in model.parameters()]

    models = [Network(tied=False) for _ in range(2)]
    return together(Workers.simulated(2), work)[0]


@pytest.mark.core
def test_simulated_workers_choose_for_all_optimizers_and_say_why():
    with patch("lightning_slowmo.algorithms.quantized.rank_zero_info") as info:
        over_adam, over_muon = simulated(Quantized(), (Adam, Adam)), simulated(Quantized(), (Adam, Muon))
    assert [call.args[0] for call in info.call_args_list] == [
        "Quantized all-reduce in 4 bits (8 for embedding tables) on 2 simulated workers, because Adam is elementwise",
        "Quantized all-reduce in 8 bits with error feedback on 2 simulated workers, because Muon is not known to be "
        "elementwise",
    ]
    four, eight, careful = (simulated(Quantized(**settings), (Adam, Adam)) for settings in (FOUR, EIGHT, CAREFUL))
    assert over_adam == [eight[0], *four[1:]]
    assert over_muon == careful


def test_only_four_bits_under_an_unknown_optimizer_get_a_warning(recwarn):
    for config, kinds in (Quantized(), (Adam, Muon)), (Quantized(4), (Adam, Adam)), (Quantized(4), (Adam, Muon)):
        simulated(config, kinds)
    (warning,) = (str(each.message) for each in recwarn if "bits=4" in str(each.message))
    assert "if Muon orthogonalizes" in warning
