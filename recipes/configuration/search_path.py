"""Puts the folder of ``--config-dir`` before ``conf/`` in Hydra's search path, so that a project's files win.

A project's own ``train.yaml`` wins too. It is read with the groups and keys that only the recipes need added to it.
"""

import argparse
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from hydra._internal.core_plugins import file_config_source
from hydra.core.config_search_path import ConfigSearchPath
from hydra.core.plugins import Plugins
from hydra.plugins.config_source import ConfigResult
from hydra.plugins.search_path_plugin import SearchPathPlugin
from omegaconf import OmegaConf

CONF = Path(__file__).parents[2] / "conf"

PRIMARY = "train"

RECIPE_KEYS = "_recipe_keys"
"""The name under which a project's primary config includes the top-level keys of ``conf/train.yaml``."""

FALLBACKS = {"strategy": "slowmo", "optimizer": "sgd", "schedule": "constant", "trainer": "cpu"}
"""The files for groups that a project's primary config does not mention. The other groups stay empty."""

_selected: ContextVar[tuple[str | None, str]] = ContextVar("selected", default=(None, PRIMARY))


def config_options(arguments: Sequence[str]) -> tuple[str | None, str]:
    """Return the ``--config-dir`` and the ``--config-name`` of a command line."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config-dir", "-cd")
    parser.add_argument("--config-name", "-cn", default=PRIMARY)
    given, _ = parser.parse_known_args(list(arguments))
    return given.config_dir, given.config_name.removesuffix(".yaml")


@contextmanager
def project_first(arguments: Sequence[str]) -> Iterator[None]:
    """Make a Hydra instance that is created in this context search a command line's ``--config-dir`` first."""
    Plugins.instance().register(ProjectSource)
    Plugins.instance().register(ProjectFirst)
    token = _selected.set(config_options(arguments))
    try:
        yield
    finally:
        _selected.reset(token)


def replacement_notice(folder: str | Path) -> str:
    """Return one line that names the project's files with a built-in namesake; an empty string if there are none."""
    names = sorted(str(path.relative_to(CONF)) for path in CONF.rglob("*.yaml"))
    replaced = [name.removesuffix(".yaml") for name in names if Path(folder, name).is_file()]
    if not replaced or CONF.samefile(folder):
        return ""
    return f"These files of {folder} take precedence over the built-in ones: {', '.join(replaced)}."


class ProjectFirst(SearchPathPlugin):
    """Inserts the selected folder before ``conf/``. Hydra itself appends it."""

    def manipulate_search_path(self, search_path: ConfigSearchPath) -> None:
        """Insert the folder."""
        folder, _ = _selected.get()
        if folder and Path(folder).resolve() != CONF.resolve():
            search_path.prepend("project", f"project://{os.path.abspath(folder)}", anchor="main")


class ProjectSource(file_config_source.FileConfigSource):
    """Reads a project's config folder, and completes its primary config."""

    def __init__(self, provider: str, path: str) -> None:
        super().__init__(provider, path)
        self.primary = _selected.get()[1]

    @staticmethod
    def scheme() -> str:
        """Return the prefix of this source in a search path."""
        return "project"

    def is_config(self, config_path: str) -> bool:
        """Return whether this source has a config."""
        return config_path == RECIPE_KEYS or super().is_config(config_path)

    def load_config(self, config_path: str) -> ConfigResult:
        """Read a config."""
        if config_path == RECIPE_KEYS:
            keys: Any = OmegaConf.load(CONF / f"{PRIMARY}.yaml")
            del keys["defaults"]
            keys.metric = f"${{oc.select:optimized_metric,{keys.metric}}}"  # its name in lightning-hydra-template
            return ConfigResult(self.provider, self.full_path(), keys, {"package": None})
        result = super().load_config(config_path)
        if config_path.removesuffix(".yaml") in (PRIMARY, self.primary):
            result.config = OmegaConf.create(_completed(OmegaConf.to_container(result.config)))
        return result


def _completed(primary: Any) -> dict[str, Any]:
    """Return a project's primary config with the recipes' keys and groups before its own, which override them."""
    defaults = primary.pop("defaults", [])
    if any(isinstance(entry, str) and Path(entry).stem == PRIMARY for entry in defaults):  # that one is complete
        return {"defaults": defaults, **primary}
    overrides = [entry for entry in defaults if isinstance(entry, dict) and next(iter(entry)).startswith("override ")]
    own = [entry for entry in defaults if entry not in overrides]
    groups = [next(iter(entry)).split()[-1].lstrip("/") for entry in own if isinstance(entry, dict)]
    missing = [group for group in (*FALLBACKS, "data", "model", "logger", "callbacks") if group not in groups]
    added = [{group: None if group in primary else FALLBACKS.get(group)} for group in missing]
    if "_self_" not in own:
        own.append("_self_")
    if "experiment" not in groups:
        own.append({"experiment": None})
    if primary.get("seed") is None:  # runs are paired and resumed by their seeds
        primary.pop("seed", None)
    run = {**primary.get("run", {}), "project_keys": [*primary, *groups, "optimized_metric"]}
    return {"defaults": [RECIPE_KEYS, *added, *own, *overrides], **primary, "run": run}
