"""The manual's table of patches has exactly the functions and methods that a running fit has replaced."""

import re
import sys
import tempfile
from functools import cache, partial
from importlib.util import find_spec

import lightning as L
import pytest
import torch
import wrapt
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, ModelPruning, Timer
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import SimulatedStrategy, SlowMoCallback, SlowMoStrategy, local_steps
from tests.docs.pages import ROOT
from tests.harness import run_trainers
from tests.strategies.hugging_face_fits import Network, trainer_of
from tests.strategies.models import FEATURES, data, trainer

pytestmark = pytest.mark.processes

LIBRARIES = "torch", "lightning"

NO_PATCHES = "Fabric.run", "LightningModule.forward", "DistributedDataParallel._active_ddp_module"
"""What Lightning and DDP set themselves."""


def is_of_libraries(name):
    return isinstance(name, str) and name.partition(".")[0] in LIBRARIES


def functions():
    """Return the functions in the modules and classes of torch and Lightning, by their owners and names."""
    modules = [module for name, module in [*sys.modules.items()] if is_of_libraries(name) and module]
    classes = {id(each): each for module in modules for each in vars(module).values() if issubclass(type(each), type)}
    owners = [*modules, *(each for each in classes.values() if is_of_libraries(each.__module__))]
    return {
        (id(owner), name): (owner, each) for owner in owners for name, each in vars(owner).items() if callable(each)
    }


def replaced_since(before):
    """Return the names of the functions that differ from earlier ones, or that a class has gained, or wrapt's."""
    classes = {number for (number, _), (owner, _) in before.items() if issubclass(type(owner), type)}
    return {
        f"{owner.__name__.rpartition('.')[2]}.{name}"
        for (number, name), (owner, each) in functions().items()
        if before.get((number, name), (owner, None if number in classes else each))[1] is not each
        or type(each) is wrapt.FunctionWrapper
    }


def shadowed(*roots):
    """Return the methods that an attribute hides, in the objects of torch and Lightning that these objects lead to."""
    found, seen, pending = set(), set(), [*roots]
    while pending:
        each = pending.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        bases = [base for base in type(each).__mro__ if is_of_libraries(base.__module__)]
        if type(each) in (list, tuple, dict):
            pending += each.values() if type(each) is dict else each
        elif bases and hasattr(each, "__dict__") and not isinstance(each, type | LambdaCallback):
            pending += vars(each).values()
            found |= {f"{bases[0].__name__}.{name}" for name in vars(each) if callable(getattr(bases[0], name, None))}
    return found


class Module(L.LightningModule):
    def __init__(self, look, manual=False):
        super().__init__()
        self.look, self.automatic_optimization = look, not manual
        self.net = torch.nn.Linear(FEATURES, 2)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

    def configure_model(self):
        if mesh := self.device_mesh:
            fully_shard(self.net, mesh=mesh["data_parallel"])

    def training_step(self, batch, batch_idx):
        if batch_idx == 2:
            self.look(self.trainer)
        loss = self.net(batch[0]).square().mean()
        if self.automatic_optimization:
            return loss
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        return self.optimizers().step()


class OwnStep(Module):
    def optimizer_step(self, *arguments):
        super().optimizer_step(*arguments)


def under_the_trainer(strategy, look, module=Module, devices=2):
    with tempfile.TemporaryDirectory() as folder:
        callbacks = [Timer("00:01:00:00"), ModelCheckpoint(folder), ModelCheckpoint(folder, every_n_train_steps=9)]
        callbacks += [ModelPruning("l1_unstructured", amount=0)] if strategy == "slowmo" else []
        options = {"callbacks": callbacks, "enable_checkpointing": True, "val_check_interval": "00:01:00:00"}
        strategy = strategy if isinstance(strategy, str) else strategy()
        trainer(devices, strategy, max_steps=3, default_root_dir=folder, **options).fit(module(look), data(0))


def steps(model, optimizer, backward, look):
    for step in range(3):
        if step == 2:
            look()
        backward(model(torch.randn(4, 4)).sum())
        optimizer.step()
        optimizer.zero_grad()


def under_fabric(name, look):
    fabric, model = L.Fabric(accelerator="cpu", devices=2, strategy=name), torch.nn.Linear(4, 4)
    fabric.launch()
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters()))
    steps(model, optimizer, fabric.backward, partial(look, fabric, model, optimizer))
    fabric.strategy.finish()


def in_a_loop(name, look, **options):
    model = DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters())
    with local_steps(model, optimizer, name, **options):
        steps(model, optimizer, torch.Tensor.backward, partial(look, model, optimizer))


def under_transformers(name, look):
    model = Network()
    model.layer.register_forward_hook(lambda *_: look(fitting.model_wrapped) if fitting.state.global_step else None)
    with tempfile.TemporaryDirectory() as folder:
        fitting = trainer_of(model, folder, SlowMoCallback(name), max_steps=2)
        fitting.train()


TRAINER, LOCAL, SHARDED = "the Trainer's strategies", "local steps", "sharded strategies"
FIT, SKIPS = "local steps under the Trainer", "tracking skipped steps"
MANUAL = partial(Module, manual=True)
UNTRACKED = partial(SlowMoStrategy, track_skipped_steps=False)

RUNS = {
    "quantized": (partial(under_the_trainer, "quantized"), [TRAINER]),
    "quantized under Fabric": (partial(under_fabric, "quantized"), []),
    "quantized in a loop": (partial(in_a_loop, "quantized"), []),
    "quantized under transformers": (partial(under_transformers, "quantized"), []),
    "quantized_fsdp": (partial(under_the_trainer, "quantized_fsdp"), [TRAINER, SHARDED]),
    "slowmo": (partial(under_the_trainer, "slowmo"), [TRAINER, LOCAL, FIT]),
    "manual optimization": (partial(under_the_trainer, "slowmo", module=MANUAL), [TRAINER, LOCAL, FIT, SKIPS]),
    "untracked": (partial(under_the_trainer, UNTRACKED, module=MANUAL), [TRAINER, LOCAL, FIT]),
    "slowmo under Fabric": (partial(under_fabric, "slowmo"), [LOCAL, SKIPS]),
    "slowmo in a loop": (partial(in_a_loop, "slowmo"), [LOCAL, SKIPS]),
    "an untracked loop": (
        partial(in_a_loop, "slowmo", track_skipped_steps=False),
        [LOCAL, "a plain loop without that"],
    ),
    "slowmo under transformers": (partial(under_transformers, "slowmo"), [LOCAL]),
    "slowmo_fsdp": (partial(under_the_trainer, "slowmo_fsdp"), [TRAINER, LOCAL, FIT, SHARDED]),
    "simulated": (
        partial(under_the_trainer, partial(SimulatedStrategy, workers=2), module=OwnStep, devices=1),
        [TRAINER, LOCAL, FIT, SKIPS, "simulated workers"],
    ),
}
"""Each run, with its rows of the table besides the import's. Local steps come last: one of their patches stays."""


def find_patches(rank):
    """Return the patches in a step of each run, and those that remain after all. Only the first rank looks."""
    under_the_trainer("ddp", bool)  # after which torch has changed its own classes
    torch.optim.AdamW(torch.nn.Linear(1, 1).parameters())
    before, found = functions(), {}

    def look(name, *roots):
        names = (replaced_since(before) | shadowed(*roots)).difference(NO_PATCHES) if rank == 0 else ()
        if name == "simulated":
            names = {re.sub(r"^(Timer|ModelCheckpoint)\.on_.*", "Callback", each) for each in names}
        found[name] = {re.sub(r"^ProcessGroup\..*", "ProcessGroup", each) for each in names}

    for name, (train, _) in RUNS.items():
        if find_spec("transformers") or "transformers" not in name:
            train(partial(look, name))
    look("afterwards")
    return found


@cache
def patches():
    return run_trainers(2, find_patches)[0]


def listed(*rows):
    """Return the names in these rows of the manual's table."""
    section = (
        (ROOT / "docs" / "reference.md").read_text(encoding="utf-8").partition("## Patches")[2].partition("\n## ")[0]
    )
    table = dict(re.findall(r"^\| (.+?) \|(.*)", section, re.MULTILINE))
    return {name for row in rows for name in re.findall(r"`(.+?)`", table[row])}


@pytest.mark.parametrize("name", RUNS)
def test_every_patch_of_a_run_is_listed(name):
    if name not in patches():
        pytest.skip("transformers is not installed: make setup")
    unlisted = patches()[name] - listed("the import", *RUNS[name][1])
    assert not unlisted, sorted(unlisted)


def test_every_listed_patch_is_made():
    for row in {row for _, rows in RUNS.values() for row in rows}:
        made = [patches().get(name, ()) for name, (_, rows) in RUNS.items() if row in rows]
        assert not listed(row).difference(*made), row


def test_only_two_patches_outlast_a_run():
    assert patches()["afterwards"] == listed("the import", LOCAL)
