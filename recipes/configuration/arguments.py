"""Passes the config groups ``optimizer`` and ``schedule`` to modules that ask for them, and rejects unread settings."""

import inspect
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from hydra.utils import get_object
from omegaconf import DictConfig, OmegaConf

from lightning_slowmo.runtime.signatures import signature
from recipes.configuration.hydra_versions import reduce_partial
from recipes.configuration.tables import CONFIG_DIR

GROUPS = ("optimizer", "schedule")


class Factory(partial):
    """A partial function that records whether it has been called. It is pickled as a plain partial function."""

    called = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function."""
        self.called = True
        return super().__call__(*args, **kwargs)

    def __reduce__(self) -> Any:
        return reduce_partial(self)


def requested(model: DictConfig) -> list[str]:
    """Return the groups that a module's constructor names, also through ``**kwargs`` for a base class.

    A parameter of that name is the module's own if its configuration sets it, or if it is a string such as ``"adam"``.
    """
    target = get_object(model._target_)
    classes = target.__mro__ if inspect.isclass(target) else ()
    parameters: dict[str, inspect.Parameter] = {}
    for constructor in [vars(each)["__init__"] for each in classes if "__init__" in vars(each)] or [target]:
        own = signature(constructor).parameters
        parameters = {**own, **parameters}
        if not any(parameter.kind == parameter.VAR_KEYWORD for parameter in own.values()):
            break
    named = [parameters[name] for name in GROUPS if name in parameters and name not in model]
    return [p.name for p in named if not isinstance(p.default, str) and p.annotation not in (str, "str")]


def unread(config: DictConfig) -> list[str]:
    """Return the user's settings of ``optimizer`` and ``schedule`` that no interpolation such as ``${...}`` reads.

    Args:
        config: a composed configuration that is not resolved yet.
    """
    keys = [key for key in set_by_user(config.run) if key.partition(".")[0] in GROUPS]
    if not keys:
        return []
    others = OmegaConf.to_yaml(OmegaConf.masked_copy(config, [str(key) for key in config if key not in GROUPS]))
    read = re.findall(r"\$\{\.*([\w.]+)\}", others)
    return [key for key in keys if not any(f"{a}.".startswith(f"{b}.") for r in read for a, b in ((key, r), (r, key)))]


def set_by_user(run: DictConfig) -> Iterator[str]:
    """Yield the keys that the command line or the user's own experiment file sets."""
    yield from (word.lstrip("+").partition("=")[0] for word in run.get("overrides", ()))
    folders = [word.removeprefix(CONFIG_DIR) for word in run.get("options", ()) if word.startswith(CONFIG_DIR)]
    for path in (Path(folder, "experiment", f"{run.experiment}.yaml") for folder in folders):
        file: Any = OmegaConf.to_container(OmegaConf.load(path)) if path.is_file() else {}
        yield from (f"{group}.{key}" for group in GROUPS for key in file.get(group) or ())
        for entry in (entry for entry in file.get("defaults", ()) if isinstance(entry, dict)):
            yield from (key.removeprefix("override /") for key, choice in entry.items() if choice is not None)


def check_read(config: DictConfig, used: list[str] | None = None) -> None:
    """Check that the module reads each setting of ``optimizer`` and ``schedule`` that the user has made.

    Args:
        config: a configuration whose ``run.unread`` is the result of :func:`unread`.
        used: the groups that the module has used; None assumes that it uses those that it asks for.

    Raises:
        ValueError: with the first setting that would have no effect.
    """
    for key in config.run.get("unread", ()):
        group = key.partition(".")[0]
        if group not in (requested(config.model) if used is None else used):
            cause = "takes no" if used is None else "never calls its"
            raise ValueError(
                f"{key} would have no effect, because {config.model._target_} {cause} argument `{group}`. Set one of "
                f"the module's own arguments instead (model.NAME), or build the {group} by calling that argument."
            )
