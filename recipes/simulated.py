"""Trains an experiment with all its workers in one process, on one device: ``trainer=simulated``."""

from __future__ import annotations

from typing import Any

from omegaconf import DictConfig, OmegaConf

from recipes.earlier import rename_deprecated
from recipes.machines import number_of, share_out

TAKEN = ("algorithm", "on_nonfinite", "offload_slow_state", "log_syncs")
"""What a simulated strategy takes of the configuration of one with processes."""


def is_simulated(config: DictConfig) -> bool:
    """Whether a configuration asks for workers without processes."""
    return config.trainer.get("workers") is not None


def simulated(config: DictConfig) -> DictConfig:
    """A configuration in which one process plays all workers, if it asks for that.

    Args:
        config: with ``trainer.workers``, a number or ``auto`` for as many as the experiment has.

    Raises:
        ValueError: if the number is not known, or the strategy has options that need processes.
    """
    if not is_simulated(config):
        return config
    plain: Any = OmegaConf.to_container(config, resolve=True)
    trainer, strategy = plain["trainer"], plain["strategy"]
    machines = plain.get("machines") or trainer
    workers = trainer.pop("workers")
    if workers == "auto":
        workers = machines.get("workers") or machines["num_nodes"] * number_of(machines["devices"])
    if strategy.get("processes_per_worker") and "workers" not in machines:  # else one takes what its processes would
        raise ValueError("strategy.processes_per_worker needs processes, and trainer=simulated has one. Leave it out.")
    if "tensor_parallel_size" in strategy:
        raise ValueError("Workers of several processes cannot be simulated in one: take strategy=slowmo.")
    taken = {name: strategy[name] for name in TAKEN if name in strategy}
    taken.setdefault("algorithm", {"_target_": "lightning_slowmo.AllReduce"})  # what DDP does
    plain["strategy"] = {"_target_": "lightning_slowmo.SimulatedStrategy", "workers": workers, **taken}
    plain["trainer"] = trainer | {"num_nodes": 1, "devices": 1}
    return DictConfig(plain)


def resolved(config: DictConfig) -> DictConfig:
    """What a run is made of: a configuration without references, and what each of its processes does.

    Args:
        config: as Hydra composes it.

    Raises:
        ValueError: as :func:`simulated` and :func:`recipes.machines.share_out`.
    """
    plain: Any = OmegaConf.to_container(config, resolve=True)
    rename_deprecated(plain["strategy"])
    share_out(plain)
    return simulated(DictConfig(plain))
