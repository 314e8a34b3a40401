"""What people do with a Trainer: set weights in hooks, replace modules, train without an optimizer, fit many times."""

import copy
import gc
import os
import threading
import warnings

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, Callback, LearningRateFinder, ModelCheckpoint
from lightning.pytorch.loggers.logger import DummyLogger
from torch.optim.swa_utils import AveragedModel

from lightning_slowmo import DiLoCo, LocalSGD, SlowMo, SlowMoStrategy
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, distance, numbers, trainer

pytestmark = pytest.mark.processes


def fit(rank, module, algorithm="slowmo", seed=None, **arguments):
    """Train; return the Trainer and the warnings."""
    strategy = algorithm if isinstance(algorithm, str) else SlowMoStrategy(algorithm)
    fitting = trainer(2, strategy, **arguments)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitting.fit(module, data(rank if seed is None else seed), data(9, 4))
    return fitting, " ".join(str(warning.message) for warning in caught)


# Weights that a hook sets ---------------------------------------------------------------------------------------------

HOOKS = (
    "on_fit_start",
    "on_train_start",
    "on_train_epoch_start",
    "on_train_batch_start",
    "on_validation_epoch_end",
    "on_validation_end",
    "on_train_epoch_end",
)


class Jumps(L.LightningModule):
    """Sets its weights to 100 in a hook, once, and trains on a loss without gradients."""

    def __init__(self, hook):
        super().__init__()
        self.w, self.hook, self.farthest = torch.nn.Parameter(torch.zeros(3)), hook, None

    def training_step(self, batch, _):
        if self.farthest is not None:
            self.farthest = max(self.farthest, float((self.w.detach() - 100).abs().max()))
        return 0 * self.w.sum()

    def validation_step(self, *_):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def jump(self, *_):
    early = self.hook in ("on_fit_start", "on_train_start")
    if self.farthest is None and not self.trainer.sanity_checking and (early or self.trainer.current_epoch == 1):
        with torch.no_grad():
            self.w.fill_(100.0)
        self.farthest = 0.0


def set_weights(rank):
    """An epoch ends within a period of the first algorithm, and with one of the second."""
    told = {}
    for algorithm in (SlowMo(sync_every=3), DiLoCo(sync_every=2)):
        for hook in HOOKS:
            module = type("Jumping", (Jumps,), {hook: jump})(hook)
            fit(rank, module, algorithm, max_epochs=3, limit_train_batches=4)
            told[type(algorithm).__name__, hook] = module.farthest
    return told


def test_weights_that_a_hook_overwrites_get_no_outer_momentum():
    for told in run_trainers(2, set_weights):
        assert told == dict.fromkeys(told, 0.0)


# Models that are not like others --------------------------------------------------------------------------------------


class OwnShard(Regression):
    """Has a parameter of which each worker trains its own."""

    def __init__(self):
        super().__init__()
        self.shard = torch.nn.Parameter(torch.zeros(3))
        self._ddp_params_and_buffers_to_ignore = ["shard"]

    def loss(self, batch):
        return super().loss(batch) + (self.shard - self.global_rank - 1).square().sum()


class KeepsBest(Regression):
    """Has a copy of the network, which is replaced on one worker."""

    def __init__(self):
        super().__init__()
        self.best = copy.deepcopy(self.net)

    def on_train_epoch_end(self):
        if self.global_rank:
            self.best = copy.deepcopy(self.net)


class Bank(Regression):
    """Collects features, and has no optimizer."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.register_buffer("bank", torch.zeros(4))

    def training_step(self, batch, _):
        self.bank = self.bank + self.net[0](batch[0]).detach().sum(0)

    def configure_optimizers(self):
        return None


class Manual(Regression):
    """Accumulates gradients as scripts for DDP do."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        with self.trainer.model.no_sync():
            self.manual_backward(self.loss(batch))
        if index % 2:
            self.optimizers().step()
            self.optimizers().zero_grad()

    def on_train_end(self):
        self.seen = self.trainer.strategy.model.module is self


class SharpnessAware(torch.optim.SGD):
    """SAM: climbs to the worst weights near by, and steps from there with an optimizer inside."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr=lr)
        self.inner = torch.optim.SGD(self.param_groups[0]["params"], lr=lr)

    @torch.no_grad()
    def climb(self):
        self.moves = [0.01 * p.grad for p in self.param_groups[0]["params"]]
        torch._foreach_add_(self.param_groups[0]["params"], self.moves)

    @torch.no_grad()
    def descend(self):
        torch._foreach_sub_(self.param_groups[0]["params"], self.moves)
        self.inner.step()


class Sharp(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, _):
        optimizer = self.optimizers(use_pl_optimizer=False)
        for step in (optimizer.climb, optimizer.descend):
            self.manual_backward(self.loss(batch))
            step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        return SharpnessAware(self.parameters(), lr=0.05)


class Skips(Manual):
    """One worker leaves a batch out, and comes to the validation with a step less."""

    def training_step(self, batch, index):
        if (self.global_rank, index) != (1, 3):
            super().training_step(batch, index)


class Freezes(Regression):
    """Each worker draws orthogonal weights of its own, which are frozen between two syncs."""

    def __init__(self):
        super().__init__()
        self.drawn = torch.nn.Linear(5, 5)
        torch.nn.init.orthogonal_(self.drawn.weight)

    def loss(self, batch):
        return super().loss([self.drawn(batch[0]), batch[1]])

    def on_train_start(self):
        self.first = self.drawn.weight.tolist()

    def on_train_batch_start(self, _, index):
        if (self.current_epoch, index) == (1, 2):
            self.drawn.requires_grad_(False)

    def on_train_batch_end(self, *_):
        self.last = self.drawn.weight.tolist()


class Normalized(Regression):
    def __init__(self):
        super().__init__(batch_norm=True)


def train_others(rank):
    told = {}
    torch.manual_seed(rank)
    for kind in (OwnShard, KeepsBest, Bank, Manual, Skips, Sharp, Freezes):
        module = kind()
        fitting, _ = fit(rank, module, LocalSGD(4), max_epochs=3 if kind is OwnShard else 2)
        told[kind.__name__] = numbers(module.net), fitting.strategy.report.count
        if kind is OwnShard:
            told["shard"] = module.shard.tolist()
        if kind is Manual:
            assert module.seen
        if kind is Freezes:
            told["drawn"] = module.first, module.last
    with pytest.raises(ValueError, match="sync_batchnorm=True cannot take effect"):
        fit(rank, Normalized(), sync_batchnorm=True)
    fit(rank, Regression(), sync_batchnorm=True, max_steps=1)  # it has no such layer
    told["equal batches"] = fit(rank, Regression(), LocalSGD(4), seed=0)[1]
    told["other batches"] = fit(rank, Regression(), LocalSGD(4))[1]
    return told


@pytest.fixture(scope="module")
def others():
    return run_trainers(2, train_others)


def test_models_of_all_kinds_train_and_end_equal(others):
    first, second = others
    start = numbers(Regression().net)
    for name in ("OwnShard", "KeepsBest", "Manual", "Skips", "Sharp", "Freezes"):
        assert first[name] == second[name], name
        assert first[name][1] > 0, name
        assert distance(first[name][0], start) > 1e-2, name
    assert first["Bank"] == (start, 0)


def test_parameters_that_ddp_ignores_stay_local(others):
    for rank, told in enumerate(others):
        assert told["shard"] == pytest.approx([rank + 1] * 3, abs=0.2)


def test_workers_start_from_the_same_weights_and_agree_on_those_that_are_frozen(others):
    assert others[0]["drawn"] == others[1]["drawn"]
    assert others[0]["drawn"][0] != others[0]["drawn"][1]


def test_settings_that_cost_accuracy_give_a_warning(others):
    for told in others[:1]:
        assert "they train on the same batches" in told["equal batches"]
        assert "they train on the same batches" not in told["other batches"]


# What sees the mean ---------------------------------------------------------------------------------------------------


class Sees(Callback):
    """Notes the model in hooks around a validation and a save; it stands before and behind other callbacks."""

    def __init__(self):
        self.seen = {}

    def note(self, name, module):
        self.seen.setdefault(name, []).append(numbers(module))

    def on_validation_start(self, trainer, module):
        if not trainer.sanity_checking:
            self.note("validation starts", module)

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            self.note("validation ends", module)

    def on_save_checkpoint(self, trainer, module, checkpoint):
        self.note("save", module)


class Swaps(Callback):
    """Validates with a moving average of the weights, as libraries do: swaps it in and out."""

    def on_fit_start(self, trainer, module):
        self.average = AveragedModel(module.net, avg_fn=lambda a, x, _: a + 0.5 * (x - a))

    def on_train_batch_end(self, trainer, module, *_):
        self.average.update_parameters(module.net)

    def swap(self, module):
        for p, a in zip(module.net.parameters(), self.average.module.parameters(), strict=True):
            p.data, a.data = a.data, p.data

    def on_validation_start(self, trainer, module):
        self.swap(module)

    def on_validation_end(self, trainer, module):
        self.swap(module)


def watch(rank, folder):
    watches = Sees()
    callbacks = [watches, ModelCheckpoint(folder, save_top_k=-1, every_n_epochs=1)]
    fit(rank, Regression(batch_norm=True), SlowMo(sync_every=5), callbacks=callbacks, enable_checkpointing=True)
    plain, swapping = Regression(), Regression()
    fit(rank, plain, SlowMo(sync_every=5))
    fit(rank, swapping, SlowMo(sync_every=5), callbacks=Swaps())
    return watches.seen, numbers(plain), numbers(swapping)


@pytest.fixture(scope="module")
def watched(tmp_path_factory):
    return run_trainers(2, watch, str(tmp_path_factory.mktemp("watched")))


def test_hooks_around_a_validation_and_a_save_see_the_averaged_model(watched):
    (first, *_), (second, *_) = watched
    assert len(first) == 3
    assert first == second
    assert first["validation starts"] == first["validation ends"]


def test_weights_that_are_swapped_for_a_validation_are_restored(watched):
    for _, plain, swapping in watched:
        assert distance(plain, swapping) < 1e-6


# BatchNorm ------------------------------------------------------------------------------------------------------------


def test_batch_norm_statistics_fit_the_weights_that_are_validated():
    """The issue's measure: the loss with running statistics, and with statistics taken anew on the same weights."""
    for running, anew in run_trainers(2, normalize):
        assert running < 1.5 * anew


def normalize(rank):
    module = Regression(batch_norm=True, momentum=0.9, hidden=32, lr=0.02)
    fit(rank, module, SlowMo(sync_every=8, slow_momentum=0.8), max_epochs=6)
    batch = [torch.cat(parts) for parts in zip(*(batch for seed in range(2) for batch in data(seed)), strict=True)]
    module.eval()
    running = float(module.loss(batch))
    module.train()
    return running, float(module.loss(batch))


# Parameters that join, and resuming around that -----------------------------------------------------------------------


class Body(Regression):
    """Trains its head alone at first."""

    def __init__(self):
        super().__init__()
        self.backbone, self.head = torch.nn.Linear(5, 4), torch.nn.Linear(4, 1)
        del self.net

    def net(self, x):
        return self.head(self.backbone(x))

    def configure_optimizers(self):
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.02, momentum=0.9)


def finetune(rank, folder):
    def go(name, resume=None):
        saving = ModelCheckpoint(f"{folder}/{name}", "{epoch}", save_top_k=-1)
        module, callbacks = Body(), [BackboneFinetuning(2, verbose=False), saving]
        arguments = {"callbacks": callbacks, "enable_checkpointing": True, "max_epochs": 4}
        fitting = trainer(2, SlowMoStrategy(SlowMo(sync_every=3)), **arguments)
        fitting.fit(module, data(rank), ckpt_path=resume)
        return numbers(module), len(fitting.optimizers[0].param_groups)

    return [go("whole"), *(go(f"from{epoch}", f"{folder}/whole/epoch={epoch}.ckpt") for epoch in (0, 1))]


def test_a_resume_is_exact_before_and_after_parameters_are_added(tmp_path):
    first, second = run_trainers(2, finetune, str(tmp_path))
    assert first == second
    (whole, groups), *resumed = first
    assert groups == 2
    for again, groups in resumed:
        assert groups == 2
        assert distance(again, whole) == 0


# Trainers one after the other, and inside one another -----------------------------------------------------------------


class FindsRate(LearningRateFinder):
    """Looks for a learning rate in the middle of training."""

    def __init__(self):
        super().__init__(num_training_steps=12, max_lr=0.3, early_stop_threshold=None)

    def on_fit_start(self, *_):
        pass

    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1:
            self.lr_find(trainer, module)


class Keywords(DummyLogger):
    """Takes keywords alone, as Lightning calls it."""

    def log_metrics(self, *, metrics, step=None):
        pass


class Rated(Regression):
    def __init__(self):
        super().__init__()
        self.lr = 0.05

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


def fit_often(rank, folder):
    os.chdir(folder)
    module = Rated()
    fitting, _ = fit(rank, module, LocalSGD(3), callbacks=FindsRate(), logger=Keywords(), max_epochs=3)
    assert fitting.current_epoch == 3
    counts = []
    for _ in range(6):
        again = trainer(2, "slowmo", max_steps=2)
        save = again.save_checkpoint = lambda *_: None
        again.fit(Regression(), data(rank))
        assert again.save_checkpoint is save
        gc.collect()
        counts.append((threading.active_count(), len(os.listdir("/proc/self/fd"))))
    return numbers(module), counts


def test_repeated_fits_leak_no_files_or_threads(tmp_path):
    (first, counts), (second, _) = run_trainers(2, fit_often, str(tmp_path))
    assert first == second
    assert counts[-1] <= counts[1]
