"""Gives a run that continues an earlier one the stored settings of that run, where the built-in defaults have changed.

The earlier run is the one in the same folder, the one that saved ``ckpt_path``, or another seed of the same row. The
user's own changes still apply: overrides that are typed differently, the files of ``--config-dir``, and variables.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from recipes.configuration import environment
from recipes.configuration.composition import compose_run
from recipes.configuration.search_path import config_options
from recipes.configuration.settings import EARLIER_WARM_UP, GROUPS, PLACES, differing, flattened, settings
from recipes.configuration.simulated import INERT, SUPPORTED, resolved
from recipes.configuration.tables import selected_files
from recipes.configuration.targets import UntrustedError, check_targets, leaves
from recipes.launching.preflight import ERRORS
from recipes.storage import run_folder
from recipes.storage.record import FILE

TOP_LEVEL = ("seed", "metric", "mode")
"""The values outside the config groups that identify a run."""

OTHER_TARGETS = re.compile(
    r"lightning_slowmo(\.compression)?\.[A-Z]\w*|lightning\.pytorch\.strategies\.DDPStrategy|datetime\.timedelta"
    r"|recipes\.(training\.callbacks|storage\.migrations\.warm_ups)\.[A-Z]\w*"
)
"""The strategies, algorithms and callbacks that stored settings may bring in."""

SIZES = ("machines", "trainer.workers", "trainer.devices", "trainer.num_nodes")
"""The keys from which the number of simulated workers follows."""

_ABSENT: Any = object()


def with_kept_settings(config: DictConfig, keeps_finished: bool) -> tuple[DictConfig, str]:
    """Return a resolved configuration with the settings of the run that it continues, and a sentence that lists them.

    Args:
        config: the configuration that the command resolves to with today's defaults.
        keeps_finished: whether a finished run in the folder is skipped, as in a sweep or a table, and not repeated.

    Returns:
        The configuration itself and an empty string, if nothing is kept.
    """
    today: Any = OmegaConf.to_container(config)
    for saved, is_same_run in earlier_runs(Path(config.run.folder), config.get("ckpt_path"), keeps_finished):
        had, wanted = _identity(saved), _identity(today)
        changed = differing(had, wanted) + [key for key, value in _values(saved) if value is None and key in wanted]
        changed += [EARLIER_WARM_UP] if is_same_run and EARLIER_WARM_UP in had else []
        if not changed:
            break
        merge = _Merge(saved, today, changed, _changed_by_user(saved, today))
        kept = today | {name: merge(saved.get(name), today[name], name) for name in (*GROUPS, *TOP_LEVEL)}
        if not _is_harmless(kept, today):
            continue
        if is_same_run and differing(settings(saved), settings(kept)):
            continue  # a run with other settings is a new one, and takes today's defaults
        if kept == today:
            break
        if kept["strategy"]["_target_"] != today["strategy"]["_target_"]:
            kept["run"] = today["run"] | {"strategy": str(saved["run"].get("strategy")).partition("$")[0]}
        return DictConfig(kept | {"started_by": run_folder.started_by(saved)}), _notice(_identity(kept), wanted)
    return config, ""


def earlier_runs(folder: Path, ckpt_path: str | None, keeps_finished: bool) -> Iterator[tuple[dict[str, Any], bool]]:
    """Yield the configurations that a run may continue and that had other defaults, and whether it must equal them."""
    if saved := run_folder.saved_config(folder):
        if (folder / FILE).is_file():
            is_continued = keeps_finished and _is_of_other_version(saved)
        else:
            is_continued = run_folder.has_checkpoint(folder) or any(folder.glob(run_folder.CANDIDATES[0]))
        if is_continued and _had_other_defaults(saved):
            yield saved, True
    if (saved := run_folder.config_beside(ckpt_path)) and _had_other_defaults(saved):
        yield saved, False
    for seed in sorted(folder.parent.glob("seed_*")) if folder.name.startswith("seed_") and not ckpt_path else ():
        with suppress(ValueError, OSError):  # a damaged run is named when it is its turn
            if (saved := run_folder.saved_config(seed)) and _is_of_other_version(saved):
                yield saved, True


def _is_of_other_version(saved: Mapping[str, Any]) -> bool:
    from lightning_slowmo import __version__  # imports torch

    return run_folder.started_by(saved).get("version") != __version__


def _had_other_defaults(saved: Mapping[str, Any]) -> bool:
    return run_folder.started_by(saved).get("defaults") != run_folder.defaults_digest() or _is_of_other_version(saved)


def _identity(config: Mapping[str, Any]) -> dict[str, Any]:
    return settings(config) | {key: config.get(key) for key in TOP_LEVEL}


def _values(config: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    return flattened({group: config.get(group) for group in GROUPS})


def _changed_by_user(saved: Mapping[str, Any], today: Mapping[str, Any]) -> set[str]:
    """Return the keys, or their beginnings, in which today's command counts and not the stored run."""
    before, now, options = saved["run"]["overrides"], today["run"]["overrides"], today["run"].get("options", [])
    if saved["run"].get("experiment") != today["run"].get("experiment"):
        return {*GROUPS, *TOP_LEVEL}
    keys = {_key(word) for word in {*before, *now} if "$" in word or (word in before) != (word in now)}
    if any(key.partition(".")[0] in (*GROUPS, "machines") or options for key in keys):
        keys |= _derived(before, today)
    keys |= _of_own_files(saved, today) | {key for key, value in _values(today) if "${" in str(value)}
    if any(_is_within(key, SIZES) for key in keys):
        keys.add("strategy.workers")
    moved = {key.replace("strategy.", "strategy.algorithm.", 1) for key in keys}  # when quantized is simulated
    return keys | moved | set(PLACES)


def _key(word: str) -> str:
    """Return the key that an override sets, or the key of the group that it selects."""
    return word.lstrip("+~").partition("=")[0].rpartition("@")[2].replace("/", ".").lstrip(".")


def _derived(before: Sequence[str], today: Mapping[str, Any]) -> set[str]:
    """Return the keys in which the earlier overrides lead to other settings than today's, with today's files."""
    words = [word for word in before if not re.search(r"\$|_target_|^\W*hydra|^-", word)]  # they may be a stranger's
    try:
        earlier: Any = OmegaConf.to_container(
            resolved(compose_run([*today["run"].get("options", ()), *words], Path(today["run"]["folder"])))
        )
    except ERRORS:  # a file or a key of the earlier command is gone, so the typed keys alone count
        return set()
    had, wanted = _identity(earlier), _identity(today)
    return {key.removesuffix("._target_") for key in {**had, **wanted} if had.get(key) != wanted.get(key)}


def _of_own_files(saved: Mapping[str, Any], today: Mapping[str, Any]) -> set[str]:
    """Return the keys that the files of ``--config-dir`` set, and the groups for which they select another file."""
    options, keys = today["run"].get("options", []), set()
    if (folder := config_options(options)[0]) is None:
        return set()
    for name, package in selected_files([*options, *today["run"]["overrides"]]):
        if (path := Path(folder, f"{name.removesuffix('.yaml')}.yaml")).is_file():
            file: Any = OmegaConf.to_container(OmegaConf.load(path))
            entries = [entry for entry in file.pop("defaults", ()) if isinstance(entry, dict)]
            selected = {_key(group.split()[-1]) for entry in entries for group in entry}.intersection(GROUPS)
            keys |= {group for group in selected if _choice(saved, group) != _choice(today, group)}
            keys |= {f"{package}.{key}".removeprefix(".") for key, _ in flattened(file)}
    return keys


def _choice(config: Mapping[str, Any], group: str) -> tuple[Any, Any]:
    """Return what tells the files of a group apart: the name, where a run stores it, and the class."""
    return config["run"].get(group), (config.get(group) or {}).get("_target_")


def _is_within(key: str, sections: Collection[str]) -> bool:
    return any(f"{key}.".startswith(f"{section}.") for section in sections)


class _Merge:
    """Takes a stored value where it differs from today's and the user has not set it."""

    def __init__(
        self, saved: Mapping[str, Any], today: Mapping[str, Any], changed: Collection[str], of_user: Collection[str]
    ) -> None:
        self.folders = saved["run"]["folder"], today["run"]["folder"]
        self.changed, self.of_user = changed, of_user

    def __call__(self, stored: Any, today: Any, key: str, is_other_class: bool = False) -> Any:
        is_changed = is_other_class or any(_is_within(each, [key]) for each in self.changed)
        if not is_changed or _is_within(key, self.of_user):
            return today
        if not isinstance(stored, dict):
            return stored.replace(*self.folders) if isinstance(stored, str) else stored
        today = today if isinstance(today, dict) else {}
        is_other_class = is_other_class or stored.get("_target_") != today.get("_target_")
        merged = {
            name: self(stored.get(name, _ABSENT), today.get(name, _ABSENT), f"{key}.{name}", is_other_class)
            for name in {**stored, **today}
        }
        return {name: value for name, value in merged.items() if value is not _ABSENT}


def _is_harmless(kept: Mapping[str, Any], today: Mapping[str, Any]) -> bool:
    """Return whether the stored values, which may be a stranger's, bring in no other code and no interpolation."""
    if kept["strategy"].keys() - {*today["strategy"], *SUPPORTED, *INERT, "workers"}:  # such as a server's address
        return False
    own = list(leaves(today))
    own += [(key, value) for key, value in leaves(kept) if OTHER_TARGETS.fullmatch(str(value))]
    try:
        check_targets(kept, own)
    except UntrustedError:
        return False
    return True


def _notice(kept: Mapping[str, Any], today: Mapping[str, Any]) -> str:
    keys = [key for key in {**kept, **today} if not environment.are_same(key, kept.get(key), today.get(key))]
    listed = ", ".join(f"{key}={kept.get(key, 'null')} (default {today.get(key, 'null')})" for key in keys)
    return f"keeps the settings that it was started with: {listed}. A new folder gets the defaults."
