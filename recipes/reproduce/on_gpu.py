"""What ``--launch simulated`` chooses by itself on a GPU: the fast settings, and the number of runs per card."""

import os
from collections.abc import Sequence
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from recipes.configuration.composition import settings_of
from recipes.configuration.cost import Cost
from recipes.configuration.machines import uses_gpus
from recipes.configuration.tables import compose_train
from recipes.launching.jobs import Job
from recipes.reproduce.options import value_of
from recipes.storage.run_folder import saved_config

FAST_SETTINGS = {
    "trainer.precision": "trainer.precision=bf16-mixed",
    "trainer.benchmark": "trainer.benchmark=true",
    "model.channels_last": "model.channels_last=true",
    "model.compile": "model.compile=default",
    "model.capture": "model.capture=true",
    "optimizer.fused": "+optimizer.fused=true",
}
"""The overrides that speed up the papers' image experiments, by key."""

UNSET = (None, False, "32-true")
"""The values that those keys have in the built-in files."""

WITH_BFLOAT16 = 8, 0
"""The oldest compute capability that computes in bfloat16: that of an A100."""

MOST_RUNS_PER_GPU = 2
"""While one run's Python syncs, validates or saves, another keeps the card busy."""

SIZES = ("model.network.", "data.batch_size", "strategy.workers", "strategy.algorithm._target_")
"""Prefixes of the settings on which a run's memory depends."""


def fast_settings(overrides: Sequence[str], folder: Path) -> tuple[str, ...]:
    """Return the fast settings for a simulated row, except those that the user has set or that do not suit it.

    A table that has runs keeps their choice, whatever the machine, so that its rows stay comparable.

    Args:
        overrides: the row's overrides, with those of the launcher and of the command line.
        folder: the row's folder.
    """
    config = compose_train(overrides)
    network = OmegaConf.select(config, "model.network._target_", default="")
    if not config.get("machines") or not network.startswith("recipes.images.networks."):
        return ()
    free = [key for key in FAST_SETTINGS if value_of(key, overrides) is None and OmegaConf.select(config, key) in UNSET]
    words = [FAST_SETTINGS[key] for key in free if _suits(key, config)]
    earlier = _overrides_of_runs(folder) or _overrides_of_runs(folder.parent)
    if earlier:
        return tuple(word for word in words if word in earlier)
    return tuple(words) if words and uses_gpus(config.trainer) and _all_have_bfloat16() else ()


def _suits(key: str, config: DictConfig) -> bool:
    """Return whether a fast setting works beside the settings that the user has chosen."""
    trainer, model, optimizer = config.trainer, config.model, config.optimizer or {}
    if key == "optimizer.fused":  # Lightning refuses to clip the gradients of a fused optimizer under autocast
        is_sgd = optimizer.get("_target_") == "torch.optim.SGD"
        return is_sgd and not optimizer.get("foreach") and not trainer.get("gradient_clip_val")
    if key == "model.capture":
        is_scaled = str(trainer.get("precision")).startswith("16")
        return "capture" in model and not is_scaled and model.get("compile") in (None, "default")
    group, name = key.split(".")
    return name in config[group] and not (key == "trainer.benchmark" and trainer.get("deterministic"))


def _overrides_of_runs(folder: Path) -> set[str]:
    """Return all overrides with which the runs below a folder were started, except those of ``fast_dev_run``."""
    configs = filter(None, map(saved_config, folder.rglob("seed_*")))
    runs = (config["run"] for config in configs if not config["trainer"].get("fast_dev_run"))
    return {word for run in runs for word in run["overrides"]}


def _all_have_bfloat16() -> bool:
    """Return whether this machine has GPUs, and all of them compute in bfloat16."""
    import torch

    capabilities = [*map(torch.cuda.get_device_capability, range(torch.cuda.device_count()))]
    return bool(capabilities) and min(capabilities) >= WITH_BFLOAT16


def runs_at_a_time(cost: Cost | None, jobs: Sequence[Job]) -> int | None:
    """Return how many of a table's simulated runs train at once; None for one per GPU.

    A card takes several if they replay CUDA graphs, each has a core, and their estimated memory is at most half of it.
    """
    if cost is None or cost.simulated is None or not jobs or not all(map(_is_captured_at_own_size, jobs)):
        return None
    import torch

    if not (gpus := torch.cuda.device_count()):
        return None
    memory_gb = min(torch.cuda.get_device_properties(index).total_memory for index in range(gpus)) / 1e9
    per_gpu = min(
        MOST_RUNS_PER_GPU, int(memory_gb / 2 / cost.simulated.memory_gb), (os.process_cpu_count() or 1) // gpus
    )
    return min(len(jobs), gpus * max(1, per_gpu))


def _is_captured_at_own_size(job: Job) -> bool:
    """Return whether a run replays CUDA graphs, and has the size for which its table's memory was estimated."""
    settings = settings_of(job.overrides)
    if not settings.get("model.capture"):
        return False
    row = [word for word in job.overrides if word.startswith(("--", "experiment="))]
    own = settings_of([*row, "trainer=simulated"])
    return all(settings.get(key) == own.get(key) for key in {*settings, *own} if key.startswith(SIZES))
