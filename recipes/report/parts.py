"""How a report identifies, names and repeats a run that has resumed with other settings."""

import hashlib
import json
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

from recipes.configuration import paper
from recipes.configuration.overrides import override, repeatable, rounded
from recipes.storage.record import Part, Record

SAVER = "callbacks.end_of_part"
"""The config key of the callback with which a printed command saves the checkpoint for the next one."""


def identity(record: Record, prefixes: tuple[str, ...] = ("",)) -> str:
    """Return a text that is equal for runs whose earlier parts differ only in the first seed.

    Args:
        record: the run's record.
        prefixes: the prefixes of the settings that count.
    """
    found = []
    for part, seed in zip(record.parts or (), _next_seeds(record), strict=True):
        counted = {key: value for key, value in (part.settings or {}).items() if key.startswith(prefixes)}
        origin = [part.checkpoint, record.seed] if part.settings is None else None  # its seed is unknown
        found.append([part.step, counted, origin, seed])
    return json.dumps(found, sort_keys=True)


def _next_seeds(record: Record) -> list[int | None]:
    """Return for each earlier part the seed that follows it; None if the seed stays."""
    parts = record.parts or []
    seeds = [*(part.seed for part in parts), record.seed]
    return [None if seeds[index + 1] == seeds[index] else seeds[index + 1] for index in range(len(parts))]


def phrases(record: Record) -> list[str]:
    """Return a phrase for each earlier part, such as ``until step 44 with lr=0.1 max_epochs=2``."""
    found = []
    for part, seed in zip(record.parts or (), _next_seeds(record), strict=True):
        if part.settings is None:
            found.append(f"seed={record.seed} resumed from {'/'.join(Path(part.checkpoint or '').parts[-3:])}")
            continue
        differences = _differences(part, record)
        found.append(f"until step {part.step}" + (f" with {' '.join(differences)}" if differences else ""))
        if seed is not None:
            found.append(f"then seed={seed}")
    return found


def _differences(part: Part, record: Record) -> list[str]:
    """Return the settings in which a part differs from the end of its run. A strategy's name stands for its keys."""
    then, now = part.settings or {}, record.settings or {}
    keys = [key for key in {**then, **now} if then.get(key) != now.get(key)]
    found = []
    if part.label not in (None, record.label):
        given = {word.lstrip("+").partition("=")[0] for word in part.arguments or ()} | {"strategy.workers"}
        keys = [key for key in keys if not key.startswith("strategy.") or key in given]
        found.append(f"strategy={part.label}")
    for key in keys:
        name = key.removesuffix("._target_").rpartition(".")[2]
        value = str(then.get(key, "null"))
        found.append(f"{name}={value.rpartition('.')[2] if key.endswith('._target_') else rounded(value)}")
    return found


def departures(record: Record, options: Sequence[str]) -> list[str]:
    """Return how the earlier parts of a run deviate from its paper's row, given the user's options for Hydra."""
    found = []
    for part in record.parts or ():
        if part.settings is None:
            found.append("it began with unknown settings")
            continue
        workers = part.settings.get("strategy.workers")
        if workers is None:
            workers = paper.workers_of(part.settings) if isinstance(part.settings.get("trainer.devices"), int) else 0
        other = paper.departures(record.experiment, part.settings, workers or record.workers, options, (), record.paper)
        found += [f"{phrase} until step {part.step}" for phrase in other]
    return found


def from_scratch(arguments: Iterable[str]) -> list[str]:
    """Return the arguments that repeat a run, without its seed and its checkpoints."""
    left_out = ("seed", "ckpt_path", SAVER)
    return repeatable(word for word in arguments if word.lstrip("+").partition("=")[0] not in left_out)


def commands(record: Record, edits: Sequence[str] = ()) -> list[str]:
    """Return a command for each part of a run. Each saves the checkpoint from which the next one resumes.

    Args:
        record: the run's record.
        edits: further overrides of the last part.
    """
    lines: list[str] = []
    start: list[str] = []
    for part in record.parts or ():
        if part.arguments is None:
            lines, start = [], [override("ckpt_path", part.checkpoint)]
            continue
        words = [*from_scratch(part.arguments), f"seed={part.seed}", *start]
        folder = f"outputs/parts/part_{hashlib.sha256(repr([words, part.step]).encode()).hexdigest()[:8]}"
        saver = (
            f"++{SAVER}={{_target_:lightning.pytorch.callbacks.ModelCheckpoint,dirpath:{folder},filename:'{{step}}',"
            f"every_n_train_steps:{part.step},save_top_k:-1,auto_insert_metric_name:false}}"
        )
        lines.append(shlex.join(["slowmo-train", *words, saver]))
        start = [f"ckpt_path={folder}/{part.step}.ckpt"]
    last = [*record.options, *from_scratch(record.overrides), *edits, f"seed={record.seed}", *start]
    return [*lines, shlex.join(["slowmo-train", *last])]
