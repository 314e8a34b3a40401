"""Lets a sweep over files, such as ``experiment=a,b``, take overrides of the keys that only those files have.

Hydra first composes a sweep without its swept arguments, and so with the default files, which may lack such a key. See
https://github.com/facebookresearch/hydra/issues/2888. Each job is still composed with the overrides as they were typed,
so a misspelt key remains an error.

Patches Hydra's ``compose_config``.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from unittest.mock import patch

from hydra._internal.hydra import Hydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from hydra.errors import ConfigCompositionException
from hydra.types import RunMode
from omegaconf import DictConfig

from recipes.configuration.overrides import task_overrides


@contextmanager
def allowing_keys_of_swept_files() -> Iterator[None]:
    """Make Hydra compose a sweep over files again, with relaxed overrides, if the default files refuse them."""
    original = Hydra.compose_config

    def compose_config(self: Hydra, config_name: str, overrides: list[str], run_mode: RunMode, **options: Any) -> Any:
        compose: Callable[..., Any] = partial(original, self, config_name, run_mode=run_mode, **options)
        try:
            return compose(overrides)
        except ConfigCompositionException:
            if run_mode == RunMode.MULTIRUN:
                with suppress(ConfigCompositionException):
                    is_group = self.config_loader.get_group_options
                    if "parsed_overrides" in options:  # Hydra 1.4 would read these in place of the relaxed ones
                        compose = partial(compose, parsed_overrides=None)
                    config = _compose_relaxed(compose, overrides, is_group)
                    swept = [each for each in task_overrides(config.hydra).values() if each.is_sweep_override()]
                    if any(is_group(each.key_or_group) for each in swept):
                        return config
            raise

    with patch.object(Hydra, "compose_config", compose_config):
        yield


def _compose_relaxed(
    compose: Callable[[list[str]], DictConfig], words: Sequence[str], is_group: Callable[[str], object]
) -> DictConfig:
    """Compose a sweep with relaxed overrides, and leave the typed ones in ``hydra.overrides`` for its jobs."""
    overrides = OverridesParser.create().parse_overrides(list(words))
    groups = compose([word for word in words if word.startswith("hydra.searchpath")]).hydra.runtime.choices
    relaxed = [_relaxed(each, bool(is_group(each.key_or_group)), groups) for each in overrides]
    config = compose([word for word in relaxed if word])
    config.hydra.overrides.hydra = [each.input_line for each in overrides if each.is_hydra_override()]
    config.hydra.overrides.task = [each.input_line for each in overrides if not each.is_hydra_override()]
    return config


def _relaxed(override: Override, is_group: bool, default_groups: Collection[str]) -> str | None:
    """Return an override in a form that the default files accept; None if it has no such form."""
    word, key = str(override.input_line), override.key_or_group
    if override.is_sweep_override() or (override.is_hydra_override() and not key.startswith("hydra.launcher.")):
        return word
    if override.is_delete() or override.package is not None:
        return None
    if is_group:
        return word if override.is_add() or key in default_groups else None
    return f"++{word.lstrip('+')}"
