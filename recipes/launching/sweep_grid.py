"""Lists the values that a sweep gives each key, as Hydra's sweepers will, and selects the combinations to check."""

import math
import random
from collections.abc import Collection, Mapping
from fnmatch import fnmatch
from itertools import product
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.types import Override, ValueType

from recipes.configuration.overrides import _parsed_overrides

SAMPLE = 32
"""The number of jobs that are checked in a larger sweep, unless it has more combinations of files, sizes and data."""


def is_grid(hydra: HydraConf) -> bool:
    """Return whether a sweep runs every combination of its values, as Hydra's own sweeper does."""
    return hydra.sweeper._target_.endswith(".BasicSweeper")


def axes_of(hydra: HydraConf) -> dict[str, list[str]]:
    """Return for each key, with its ``+`` or ``~``, one override per value."""
    return {each.get_key_element(): _words(each, hydra) for each in _parsed_overrides(hydra)}


def _words(override: Override, hydra: HydraConf) -> list[str]:
    """Return one override per value. An interval is represented by its middle, and by a point near each end."""
    sweep: Any = override.value()
    if not override.is_sweep_override():
        return [str(override.input_line)]
    if override.is_interval_sweep():
        values = [type(sweep.start)(sweep.start + part * (sweep.end - sweep.start)) for part in (0.01, 0.5, 0.99)]
    elif override.value_type == ValueType.GLOB_CHOICE_SWEEP:
        values = sweep.filter(_files_of(override))
    else:
        values = list(override.sweep_string_iterator())
        if override.is_range_sweep() and not is_grid(hydra):  # a search draws from it as from an interval
            values = [*values[:1], *values[len(values) // 2 :][:1], *values[-1:]]
    return [f"{override.get_key_element()}={value}" for value in values]


def _files_of(override: Override) -> list[str]:
    return GlobalHydra.instance().config_loader().get_group_options(override.key_or_group)


def sample(axes: Mapping[str, list[str]], combined: Collection[str]) -> list[tuple[str, ...]]:
    """Return the overrides of all jobs of a small sweep, or of some of a large one, whatever the order of the values.

    Args:
        axes: the result of :func:`axes_of`.
        combined: the keys of which every combination is needed. The values of the others are dealt out evenly.
    """
    if math.prod(map(len, axes.values())) <= SAMPLE:
        return sorted(set(product(*axes.values())))
    combinations = list(product(*(sorted(axes[key]) for key in combined)))
    count, rng = max(SAMPLE, len(combinations)), random.Random(0)
    columns = dict(zip(combined, zip(*combinations * count, strict=True), strict=True))
    for key, words in axes.items():
        if key not in combined:
            columns[key] = tuple(word for _ in range(count) for word in rng.sample(sorted(words), len(words)))
    return sorted({tuple(columns[key][row] for key in axes) for row in range(count)})


def empty_values(hydra: HydraConf) -> list[str]:
    """Return a sentence for each pattern that matches no file, and for each other sweep without a value."""
    found = []
    for override in _parsed_overrides(hydra):
        sweep: Any = override.value()
        patterns = sweep.include if override.value_type == ValueType.GLOB_CHOICE_SWEEP else []
        unmatched = [each for each in patterns if not any(fnmatch(name, each) for name in _files_of(override))]
        found += [_unmatched(override.key_or_group, pattern, hydra) for pattern in unmatched]
        if not unmatched and not _words(override, hydra):
            found.append(f"{override.input_line} has no values. Give it at least one.")
    return found


def _unmatched(group: str, pattern: str, hydra: HydraConf) -> str:
    """Return the sentence for a pattern that matches no file, with the files in subfolders that it would match."""
    folders = [Path(source.path, group) for source in hydra.runtime.config_sources if source.schema != "pkg"]
    names = {file.relative_to(top).with_suffix("").as_posix() for top in folders for file in top.rglob("[!_]*.yaml")}
    meant = sorted(name for name in names if fnmatch(name, pattern))
    fix = f"List them instead: {group}={','.join(meant)}" if meant else "Correct the pattern."
    return f"{group}=glob({pattern}) matches nothing: Hydra's glob sees only the files directly in {group}/. {fix}"
