"""Gives a process that Hydra did not start what a project's code expects of a Hydra job."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.core.utils import env_override, setup_globals
from omegaconf import DictConfig, OmegaConf


def with_current_hydra(config: DictConfig) -> DictConfig | None:
    """Return a configuration with the running job's ``hydra`` section, for another process; None outside a job.

    The section is copied as plain values: launchers reload their plugins, whose classes then cannot be pickled.
    """
    if not HydraConfig.initialized():
        return None
    section: Any = OmegaConf.to_container(HydraConfig.get(), enum_to_str=True)
    return DictConfig({**config, "hydra": section | {"mode": HydraConfig.get().mode}})


@contextmanager
def hydra_job(config: DictConfig) -> Iterator[None]:
    """Provide ``HydraConfig.get()``, and apply ``hydra.job.env_set`` and ``hydra.job.chdir``.

    Args:
        config: a configuration with the job's ``hydra`` section.
    """
    hydra, cwd = config.hydra, os.getcwd()
    try:
        with _as_current(config):
            if hydra.job.chdir:
                os.makedirs(hydra.runtime.output_dir, exist_ok=True)
                os.chdir(hydra.runtime.output_dir)
            with env_override({name: str(value) for name, value in hydra.job.env_set.items()}):
                yield
    finally:
        os.chdir(cwd)


@contextmanager
def _as_current(config: DictConfig) -> Iterator[None]:
    """Make ``HydraConfig.get()`` and ``${hydra:...}`` read a configuration's ``hydra`` section."""
    setup_globals()
    previous = HydraConfig.instance().cfg
    HydraConfig.instance().cfg = config  # type: ignore[assignment]
    try:
        yield
    finally:
        HydraConfig.instance().cfg = previous
