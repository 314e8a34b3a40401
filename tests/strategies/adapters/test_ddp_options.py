"""Each option of DDPStrategy and DistributedDataParallel works, is irrelevant, or is refused with advice that works."""

import inspect
import warnings
from contextlib import nullcontext

import lightning as L
import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import LocalSGD, SlowMoFabricStrategy, SlowMoStrategy, Workers, local_steps
from tests.harness import run, run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

OF_TORCH = inspect.signature(DistributedDataParallel).parameters

TUNING = {
    "find_unused_parameters": True,
    "static_graph": True,
    "gradient_as_bucket_view": True,
    "bucket_cap_mb": 1,
    "bucket_cap_mb_list": [1],
    "skip_all_reduce_unused_params": True,
    "batched_grad_copy": True,
    "lazy_bucket_allocation": True,
    "check_reduction": True,
    "init_sync": False,
    "output_device": 0,
    "dim": 1,
}
"""Options that only tune DDP's all-reduce."""

BUFFERS = [{}, {"broadcast_buffers": False}, {"forward_sync_buffers": False}]

REFUSED = {
    "ddp_comm_hook": "compressor=",
    "ddp_comm_state": "compressor=",
    "ddp_comm_wrapper": "compressor=",
    "model_averaging_period": "PostLocal",
    "delay_all_reduce_named_params": "Remove it",
    "param_to_hook_all_reduce": "Remove it",
    "process_group": "processes_per_worker",
    "device_mesh": "processes_per_worker",
    "mixed_precision": "bf16-mixed",
    "device_ids": "Lightning sets it",
    "module": "Lightning sets it",
}


def test_every_option_is_classified():
    options = {*OF_TORCH, *inspect.signature(DDPStrategy).parameters} - {"kwargs"}
    assert not options - {*TUNING, *REFUSED, *inspect.signature(SlowMoStrategy).parameters}.union(*BUFFERS)


@pytest.mark.parametrize(
    ("kind", "name"),
    [(SlowMoStrategy, name) for name in REFUSED]
    + [(SlowMoFabricStrategy, name) for name in REFUSED if name in OF_TORCH],
)
def test_an_option_that_cannot_take_effect_is_refused_with_advice(kind, name):
    with pytest.raises(ValueError, match=f"DDP's option {name} is not supported.*{REFUSED[name]}"):
        kind(**{name: torch.zeros(2)})


class Stateful(Regression):
    """Has buffers that start from the rank and count their own rank's batches."""

    def __init__(self, rank):
        super().__init__()
        self.rank = rank
        self.register_buffer("persistent", torch.tensor(100.0 + 100 * rank))
        self.register_buffer("transient", torch.tensor(100.0 + 100 * rank), persistent=False)

    def forward(self, batch):
        self.seen = float(self.persistent), float(self.transient)
        self.persistent += 1 + self.rank
        self.transient += 1 + self.rank
        return self.loss(batch)

    def training_step(self, batch, _):
        return self(batch)


def in_trainer(module, ddp, options):
    strategy = DDPStrategy(**options) if ddp else SlowMoStrategy(LocalSGD(1), **options)
    trainer(2, strategy, max_epochs=1).fit(module, data(module.rank, 12))


def loop(module, model, optimizer, backward):
    for batch in data(module.rank, 12):
        optimizer.zero_grad()
        backward(model(batch))
        optimizer.step()


def in_fabric(module, ddp, options):
    strategy = FabricDDPStrategy(**options) if ddp else SlowMoFabricStrategy(LocalSGD(1), **options)
    fabric = Fabric(accelerator="cpu", devices=2, strategy=strategy)
    fabric.launch()
    loop(module, *fabric.setup(module, module.configure_optimizers()), fabric.backward)
    ddp or strategy.finish()


def in_local_steps(module, ddp, options):
    model, optimizer = DistributedDataParallel(module, **options), module.configure_optimizers()
    with nullcontext() if ddp else local_steps(model, optimizer, LocalSGD(1)):
        loop(module, model, optimizer, torch.Tensor.backward)


def train_with_options(rank, train):
    def trained(ddp, options):
        train(module := Stateful(rank), ddp, options)
        return module.seen, numbers(module.net)

    dist.init_process_group("gloo")
    warnings.simplefilter("ignore", FutureWarning)
    of_ddp, ours = ([trained(ddp, options) for options in BUFFERS] for ddp in (True, False))
    buffers = [[seen for seen, _ in fits] for fits in (of_ddp, ours)]
    halves = [dict([*TUNING.items()][start::2]) for start in (0, 1)]  # neighbours in the table exclude each other
    return buffers, ours[BUFFERS.index({})], [trained(False, options) for options in halves]


@pytest.mark.processes
@pytest.mark.parametrize("train", [in_trainer, in_fabric, in_local_steps])
def test_options_for_buffers_act_as_with_ddp_and_the_others_change_nothing(train):
    for (expected, found), plain, tuned in run_trainers(2, train_with_options, train):
        assert found == expected
        assert tuned == [plain] * 2
    assert len(set(expected)) == len(BUFFERS)  # rank 1 tells all three apart


def train_in_nodes(rank):
    def hook(group, bucket):
        sizes.add(group.size())
        return allreduce_hook(group, bucket)

    class Inspect(L.Callback):
        def on_train_start(self, trainer, _):
            self.found = trainer.model.find_unused_parameters, trainer.model.bucket_bytes_cap

    options = {"broadcast_buffers": False, "find_unused_parameters": True, "bucket_cap_mb": 1, "ddp_comm_hook": hook}
    module, sizes, inspected = Stateful(rank), set(), Inspect()
    strategy = SlowMoStrategy(LocalSGD(2), processes_per_worker=2, **options)
    trainer(4, strategy, max_epochs=1, callbacks=[inspected]).fit(module, data(rank))
    return inspected.found, sizes, float(module.persistent)


@pytest.mark.processes
def test_options_reach_the_ddp_within_a_worker():
    assert run_trainers(4, train_in_nodes) == [((True, 2**20), {2}, 108.0 * (1 + rank)) for rank in range(4)]


def train_in_subgroups(rank):
    group, _ = dist.new_subgroups(2)
    module = Stateful(rank)
    model, optimizer = DistributedDataParallel(module, process_group=group), module.configure_optimizers()
    with pytest.raises(ValueError, match=r"process_group .*workers=Workers\(group"), local_steps(model, optimizer):
        pass
    with local_steps(model, optimizer, LocalSGD(2), workers=Workers(group, group)):
        loop(module, model, optimizer, torch.Tensor.backward)
    trained, (first, *others) = numbers(module.net), module.named_parameters()
    model = DistributedDataParallel(
        module, delay_all_reduce_named_params=[first], param_to_hook_all_reduce=others[0][1]
    )
    with pytest.raises(ValueError, match="delay_all_reduce_named_params"), local_steps(model, optimizer):
        pass
    return trained


@pytest.mark.processes
def test_a_wrapper_in_a_subgroup_needs_its_workers_named():
    ends = run(4, train_in_subgroups)
    assert ends[0] == ends[1] != ends[2] == ends[3]
