"""Gossip in a Trainer: validated and saved is all mass, that in flight included, and looking at it changes nothing."""

import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_slowmo import Algorithm, Gossip, SlowMo, SlowMoStrategy
from lightning_slowmo.presets import PRESETS
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

SIZE = 3
IRREGULAR = [[0.5, 0, 0.5], [0.25, 0.5, 0], [0.25, 0.5, 0.5]]
"""Column-stochastic and directed; worker 0 sends to both others, who send to one each."""

SITUATIONS = {
    "sgp": PRESETS["sgp"],
    "dpsgd": PRESETS["dpsgd"],
    "irregular, two late": Gossip(IRREGULAR, overlap=2),
    "slowmo over osgp": SlowMo(Gossip(overlap=1), sync_every=3),
    "no average": SlowMo(Gossip(IRREGULAR, overlap=1), sync_every=3, average=False),
}


class SavesOwnWeights(Callback):
    """Saves this worker's weights after the step of the first checkpoint, apart from what the strategy saves."""

    def __init__(self, file: str) -> None:
        self.file = file

    def on_train_batch_end(self, trainer: Trainer, module: Regression, *_: Any) -> None:
        if trainer.global_step == 8:
            torch.save({name: p.detach() for name, p in module.named_parameters()}, self.file)


class Watched(Regression):
    """Remembers the models with which training goes on and which are validated."""

    def on_train_start(self) -> None:
        self.start, self.validated = numbers(self), []

    def on_validation_epoch_start(self) -> None:
        self.validated.append(numbers(self))


def fit(rank: int, size: int, algorithm: Algorithm, resume: str | None = None, **arguments: Any) -> tuple:
    module = Watched(momentum=0.9)
    strategy = SlowMoStrategy(algorithm)
    arguments = {"enable_checkpointing": "callbacks" in arguments, "max_epochs": 1, "limit_val_batches": 1} | arguments
    fitting = trainer(size, strategy, **arguments)
    batches = data(rank)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitting.fit(module, batches, batches if "val_check_interval" in arguments else None, ckpt_path=resume)
    said = " ".join(str(warning.message) for warning in caught)
    return numbers(module), module.start, module.validated, said


def train(rank: int, folder: str) -> dict[str, dict[str, Any]]:
    found = {}
    for name, algorithm in SITUATIONS.items():
        own = f"{folder}/{name}"
        plain, *_ = fit(rank, SIZE, algorithm, max_epochs=2)
        callback = ModelCheckpoint(own, "{step}", save_top_k=-1, every_n_epochs=1, save_on_train_epoch_end=True)
        callbacks = [callback, SavesOwnWeights(f"{own}.rank{rank}.pt")]
        watched, _, validated, *_ = fit(rank, SIZE, algorithm, max_epochs=2, val_check_interval=3, callbacks=callbacks)
        resumed, _, _, said = fit(rank, SIZE, algorithm, f"{own}/step=8.ckpt", max_epochs=2)
        found[name] = {"plain": plain, "watched": watched, "validated": validated, "resumed": resumed}
        assert "esuming from the averaged" not in said
    return found


def go_on(rank: int, folder: str) -> dict[str, tuple]:
    return {
        name: fit(rank, 2, algorithm, f"{folder}/{name}/step=8.ckpt", max_epochs=2)
        for name, algorithm in (("sgp", SITUATIONS["sgp"]), ("slowmo over osgp", SITUATIONS["slowmo over osgp"]))
    }


def mean_of_mass(folder: Path, situation: str) -> dict[str, torch.Tensor]:
    """The sum of all x over n by parameter, messages on their way included, within the range of the workers' values."""
    total: dict[str, Any] = {}
    models = []
    for rank in range(SIZE):
        own = torch.load(folder / situation / f".slowmo/workers/step=8.ckpt.slowmo/rank{rank}.state", weights_only=True)
        state = own["state"]["units"][0]
        state = state.get("base", state)
        w = state["w"][rank]
        tensors = torch.load(folder / f"{situation}.rank{rank}.pt", weights_only=True)
        models.append(tensors)
        for name, p in tensors.items():
            z = state["state"].get(name, {}).get("z")
            total[name] = total.get(name, 0) + (w * p if z is None else w * z + p - z)
        for w_increment, messages in state["on_their_way"]:
            for names, message in messages:
                parts = message.split([tensors[name].numel() for name in names])
                for name, part in zip(names, parts, strict=True):
                    total[name] = total[name] + w_increment[rank] * part.view_as(tensors[name])
    ranges = {name: torch.stack([model[name] for model in models]).aminmax() for name in total}
    return {name: (x / SIZE).clamp(*ranges[name]) for name, x in total.items()}


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[dict]]:
    folder = tmp_path_factory.mktemp("gossip")
    return folder, run_trainers(SIZE, train, str(folder), limit=120)


@pytest.mark.processes
def test_training_is_bit_identical_with_validation_and_after_a_resume(trained: tuple[Path, list[dict]]) -> None:
    for name in SITUATIONS:
        results = [found[name] for found in trained[1]]
        for result in results:
            assert result["watched"] == result["plain"], name
            assert result["resumed"] == result["plain"], name
            assert result["plain"] == results[0]["plain"], name  # all ranks end with the consensus
            assert len(result["validated"]) == 4
            assert result["validated"] == results[0]["validated"], name


@pytest.mark.processes
def test_checkpoints_hold_the_average_including_messages_in_flight(trained: tuple[Path, list[dict]]) -> None:
    folder, _ = trained
    for name in SITUATIONS:
        saved = torch.load(folder / name / "step=8.ckpt", weights_only=True)["state_dict"]
        for key, expected in mean_of_mass(folder, name).items():
            torch.testing.assert_close(saved[key], expected, rtol=0, atol=1e-6, msg=f"{name}: {key}")
        own = torch.load(folder / name / ".slowmo/workers/step=8.ckpt.slowmo/rank1.state", weights_only=True)["tensors"]
        assert max(float((own[key] - saved[key]).abs().max()) for key in own) > 1e-4  # the workers differ


@pytest.mark.processes
def test_another_number_of_workers_resumes_from_the_averaged_model(trained: tuple[Path, list[dict]]) -> None:
    folder, _ = trained
    results = run_trainers(2, go_on, str(folder))
    for name in ("sgp", "slowmo over osgp"):
        state = torch.load(folder / name / "step=8.ckpt", weights_only=True)["state_dict"]
        consensus = [tensor.double().flatten().tolist() for tensor in state.values()]
        for found in results:
            end, start, _, _ = found[name]
            assert start == consensus
            assert end == results[0][name][0]
            assert end != start
        assert "was saved by 3 workers and is resumed by 2" in results[0][name][3]
