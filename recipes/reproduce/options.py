"""Checks that every option and override of ``slowmo-reproduce`` has an effect, and refuses the others by name."""

from argparse import ArgumentTypeError, Namespace
from collections.abc import Mapping, Sequence
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser

from recipes.configuration.tables import seed_list

AS_OPTIONS = {"trainer.workers": "workers", "trainer.num_nodes": "nodes", "trainer.devices": "processes"}
"""The config keys that a launcher sets, each with its option."""

REPLACED = {
    "experiment": "the table names each row's experiment. Select rows with --rows",
    "hydra.run.dir": "each run has a folder of its own. Give their parent as --folder",
    "hydra.sweep.dir": "each run has a folder of its own. Give their parent as --folder",
}
"""The config keys that cannot be the same for all runs of a table, each with the reason and the fix."""

LAUNCH_OF = {"rendezvous": "torchrun", "sbatch": "slurm"}
"""The options that belong to one ``--launch``."""


def positive(text: str) -> int:
    """Parse the value of an option that counts something."""
    if not text.isdecimal() or not int(text):
        raise ArgumentTypeError(f"give a whole number of at least 1, instead of {text!r}.")
    return int(text)


def value_of(key: str, overrides: Sequence[str]) -> str | None:
    """Return the value that the last override of a key gives it; None if there is none."""
    pairs = (word.lstrip("+").partition("=") for word in reversed(overrides))
    return next((value for name, _, value in pairs if name == key), None)


def take_seeds(options: Namespace) -> None:
    """Move an override of ``seed`` to ``--seeds``.

    Raises:
        ValueError: if they contradict each other.
    """
    if (given := value_of("seed", options.overrides)) is None:
        return
    try:
        seeds = seed_list(given)
    except ArgumentTypeError as error:
        raise ValueError(f"seed={given}: {error}") from None
    if options.seeds not in (None, seeds):
        raise ValueError(f"seed={given} contradicts --seeds. Give the seeds once.")
    options.seeds = seeds
    options.overrides = [word for word in options.overrides if value_of("seed", [word]) is None]


def check_overrides(overrides: Sequence[str]) -> None:
    """Check that each override gives all runs one value.

    Raises:
        ValueError: with the first that does not.
        hydra.errors.HydraException: if one cannot be parsed.
    """
    for each in OverridesParser.create().parse_overrides(list(overrides)):
        if each.key_or_group in REPLACED:
            raise ValueError(f"{each.input_line} cannot be obeyed, because {REPLACED[each.key_or_group]}.")
        if each.is_sweep_override():
            raise ValueError(
                f"{each.input_line} has several values. Run the table once per value, each with its own --folder, or "
                "write a table with one row per value."
            )


def check_launch(options: Namespace) -> None:
    """Check that the options fit ``--launch``, and that no override contradicts them.

    Raises:
        ValueError: with the first option that would have no effect.
    """
    if options.launch == "torchrun" and not options.rendezvous:
        raise ValueError("--launch torchrun needs --rendezvous HOST:PORT, the same on every node.")
    for name, launch in LAUNCH_OF.items():
        if getattr(options, name) and options.launch != launch:
            raise ValueError(f"--{name} has no effect with --launch {options.launch}. Add --launch {launch}.")
    for key, name in AS_OPTIONS.items():
        value, option = value_of(key, options.overrides), getattr(options, name)
        if value is not None and option not in (None, "auto") and str(option) != value:
            raise ValueError(f"{key}={value} contradicts --{name} {option}. Give one of them.")
        if name != "workers" and option is not None and options.launch == "simulated":
            raise ValueError(f"--{name} has no effect with --launch simulated, which has one process. Use --workers.")


def check_row(options: Namespace, settings: Mapping[str, Any]) -> None:
    """Check that the options have an effect on a row.

    Args:
        options: the parsed command line.
        settings: the settings of the row's runs, with the launcher's overrides.

    Raises:
        ValueError: with the first option that has none.
    """
    workers = settings.get("strategy.workers")
    if options.parallel and (workers is None or options.launch not in ("local", "simulated")):
        raise ValueError("--parallel is for runs of simulated workers on this machine. Add --launch simulated.")
    processes = (options.nodes or 1) * (options.processes or 1)
    if workers is not None and processes > 1 and (options.launch != "local" or processes != workers):
        name = "--processes" if (options.processes or 1) > 1 else "--nodes"
        raise ValueError(f"{name} has no effect, because this row simulates its workers in one process. Use --workers.")
