"""What a user changes in a checkpoint counts, and what belongs to one worker comes back to it."""

import warnings

import pytest
import torch
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_slowmo import LocalSGD, SimulatedStrategy, SlowMo
from lightning_slowmo.checkpoints.worker_files import worker_folder
from tests.algorithms.presets import configured
from tests.pairwise import pairwise
from tests.strategies.models import Regression, data, distance, numbers, trainer

WORKERS = 2


class Edited(Regression):
    """Changes what is loaded, and notes with what each worker takes its first step."""

    def __init__(self, edit=None, personal=False):
        super().__init__(adam=True)
        self.edit, self.seen = edit, {}
        if personal:
            self._ddp_params_and_buffers_to_ignore = ["net.2.weight", "net.2.bias"]

    def on_load_checkpoint(self, checkpoint):
        if self.edit:
            self.edit(checkpoint)

    def training_step(self, batch, batch_idx):
        optimizer, weight = self.trainer.optimizers[0], self.net[0].weight
        steps = optimizer.state[weight]["step"].item() if optimizer.state.get(weight) else 0
        facts = optimizer.param_groups[0]["lr"], steps, self.net[2].weight.detach().clone(), weight.detach().clone()
        self.seen.setdefault(self.trainer.strategy.active_worker, facts)
        return super().training_step(batch, batch_idx)


def batches():
    """Batches of two workers in turn, which want opposite answers."""
    (x, y), *_ = data(0)
    return DataLoader([(x, y * sign) for _ in range(8) for sign in (1, -1)], batch_size=None)


def fit(algorithm, module, path=None, steps=8, **options):
    """Train, and return the module and what was said about the checkpoint."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        strategy = SimulatedStrategy(algorithm, workers=WORKERS)
        fitting = trainer(
            1, strategy, max_steps=steps, max_epochs=-1, enable_checkpointing="callbacks" in options, **options
        )
        fitting.fit(module, batches(), ckpt_path=path)
    return module, " ".join(str(w.message) for w in caught if "all workers" in str(w.message).lower())


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A checkpoint in the middle of a period, and what both workers had then."""
    folder = tmp_path_factory.mktemp("edited")
    fit(SlowMo(sync_every=5), Edited(), callbacks=[ModelCheckpoint(folder, "{step}", every_n_train_steps=8)])
    again, _ = fit(SlowMo(sync_every=5), Edited(), folder / "step=8.ckpt", steps=9)
    return folder / "step=8.ckpt", again.seen


def rate(checkpoint):
    for group in checkpoint["optimizer_states"][0]["param_groups"]:
        group["lr"] = 1e-4


def momentum(checkpoint):
    checkpoint["optimizer_states"][0]["state"].clear()


def drop(checkpoint):
    checkpoint["optimizer_states"], checkpoint["lr_schedulers"] = [], []


def head(checkpoint):
    checkpoint["state_dict"]["net.2.weight"] = torch.zeros(1, 4)


def same(one, other):
    return [all(torch.equal(a, b) for a, b in zip(one[r][2:], other[r][2:], strict=True)) for r in range(WORKERS)]


@pytest.mark.parametrize("edit", [rate, momentum, drop, head])
@pytest.mark.parametrize("where", ["hook", "file"])
def test_edits_to_a_checkpoint_apply_to_every_worker(saved, tmp_path, edit, where):
    path, before = saved
    assert not torch.equal(before[0][3], before[1][3])  # in the middle of a period, workers are apart
    if where == "file":
        content = torch.load(path, weights_only=True)
        edit(content)
        (tmp_path / ".slowmo/workers").mkdir(parents=True)
        (tmp_path / ".slowmo/workers/edited.ckpt.slowmo").symlink_to(worker_folder(path))
        path = tmp_path / "edited.ckpt"
        torch.save(content, path)
    module, told = fit(SlowMo(sync_every=5), Edited(edit if where == "hook" else None), path, steps=12)
    (lr, steps, *_), (lr_of_second, steps_of_second, *_) = (module.seen[rank] for rank in range(WORKERS))
    assert lr == lr_of_second == {rate: 1e-4}.get(edit, 0.05)
    assert steps == steps_of_second == (0 if edit in (momentum, drop) else 8)
    if edit is head:
        assert "resume from the edited weights" in told
        assert not any(module.seen[rank][2].any() for rank in range(WORKERS))
        assert torch.equal(module.seen[0][3], module.seen[1][3])
    else:
        assert not told
        assert same(module.seen, before) == [True, True]


class LoadsAndSaves(Callback):
    """Replaces the averaged model in the 8th step, and saves it."""

    def __init__(self, path):
        self.path = path

    def on_train_batch_end(self, trainer, module, *_):
        if trainer.global_step == 8:
            with trainer.strategy.consensus():
                module.load_state_dict(Regression(seed=2).state_dict())
                trainer.save_checkpoint(self.path)


class StandsStill(Callback):
    def on_train_start(self, trainer, module):
        trainer.optimizers[0].param_groups[0]["lr"] = 1e-9


@pytest.mark.filterwarnings("ignore:.*resum(e|ing) from the")
@pytest.mark.parametrize(
    ("name", "how", "worker_files"),
    pairwise(
        ["slowmo", "lean", "slowmo_osgp", "choco_sgd"],
        ["edited copy", "loaded after fit", "loaded into the average"],
        [True, False],
    ),
)
def test_a_resume_starts_from_other_weights_however_they_got_into_the_file(tmp_path, name, how, worker_files):
    def fitted(steps, *callbacks, path=None):
        strategy = SimulatedStrategy(configured(name), workers=WORKERS, save_worker_state=worker_files)
        fitting = trainer(1, strategy, max_steps=steps, max_epochs=-1, callbacks=[*callbacks])
        fitting.fit(Regression(), batches(), ckpt_path=path)
        return fitting

    path, other = tmp_path / "other.ckpt", Regression(seed=2)
    first = fitted(8, *[LoadsAndSaves(path)] * (how == "loaded into the average"))
    if how == "edited copy":
        first.save_checkpoint(tmp_path / "original.ckpt")
        torch.save(torch.load(tmp_path / "original.ckpt") | {"state_dict": other.state_dict()}, path)
    elif how == "loaded after fit":
        first.lightning_module.load_state_dict(other.state_dict())
        first.save_checkpoint(path)
    assert distance(numbers(fitted(24, StandsStill(), path=path).lightning_module), numbers(other)) < 1e-5


def test_a_resume_restores_each_workers_local_layers(tmp_path):
    saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=8)
    whole, _ = fit(LocalSGD(4), Edited(personal=True), callbacks=[saving], steps=12)
    module, _ = fit(LocalSGD(4), Edited(personal=True), tmp_path / "step=8.ckpt", steps=12)
    heads = [module.seen[rank][2] for rank in range(WORKERS)]
    assert (heads[0] - heads[1]).abs().max() > 0.1
    assert torch.equal(whole.net[2].weight, module.net[2].weight)
