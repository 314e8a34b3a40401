"""Brings a project's own config files into the form that the recipes read, and rejects what they cannot honour.

The project's parts are treated as follows:

* A file with the name of a built-in one takes precedence, and the run says so.
* ``train.yaml``, or the file of ``--config-name``, gains ``strategy``, ``metric`` (by default its ``optimized_metric``)
  and the recipes' other keys. ``_convert_`` has Hydra's default, ``seed: null`` becomes 1, and ``test: true`` tests the
  final weights. The run lists the keys that only the project's script reads.
* Callbacks are kept, and the recipes add their counters of time, bytes, loss and learning rate.
* The first logger is ``self.logger``, and the recipes append a CSV logger for the report.
* A trainer file is kept, also by ``--launch simulated`` and ``slowmo-tune``, and ``+trainer.workers=4`` simulates a
  single run with it. Its ``strategy: ddp`` yields only to an explicit ``strategy=``.
* A batch size that is divided by ``trainer.world_size`` is divided by the number of simulated workers. A DataModule
  that also shards by rank cannot be simulated.
"""

import warnings
from collections.abc import Collection
from typing import Any

NAMES = ("name", "project", "group", "id", "entity", "job_type", "notes", "experiment_name", "run_name")
"""The arguments of Lightning's loggers that must be text."""


def normalize(config: dict[str, Any], set_by_user: Collection[str]) -> None:
    """Fill in Lightning's defaults, and move the Trainer's loggers, callbacks and strategy to their groups.

    Args:
        config: the configuration without interpolations; it is modified in place.
        set_by_user: the keys that the command line or the user's experiment file sets.

    Raises:
        ValueError: if a setting cannot be honoured.
    """
    if config.get("train") is False:
        raise ValueError("train=false cannot be honoured by a training command. Use slowmo-evaluate.")
    for group in ("optimizer", "schedule", "logger", "callbacks"):
        config.setdefault(group, None)
    trainer = config["trainer"]
    defaults = {"_target_": "lightning.Trainer", "accelerator": "auto", "devices": "auto", "num_nodes": 1}
    for key, value in (defaults | {"default_root_dir": config["run"]["folder"]}).items():
        trainer.setdefault(key, value)
    _check_strategy(config, trainer.pop("strategy", "auto"), "strategy" in set_by_user)
    for group in ("logger", "callbacks"):
        inline = trainer.pop(group, None)
        if inline is False:
            config[group] = {}
        elif inline or config[group]:
            config[group] = _by_name(f"trainer.{group}", inline) | _by_name(group, config[group]) or None
    for logger in (config["logger"] or {}).values():
        _make_names_text(logger)
    if "project_keys" in config["run"]:  # its own script gets Hydra's default
        for node in (config["data"], config["model"], *(config["callbacks"] or {}).values()):
            if not node["_target_"].startswith("recipes."):
                node.setdefault("_convert_", "none")


def _make_names_text(logger: dict[str, Any]) -> None:
    """Convert the names of one of Lightning's loggers that Hydra has read as numbers, such as a date."""
    if not logger["_target_"].startswith(("lightning.", "pytorch_lightning.")):
        return
    for key in NAMES:
        if isinstance(logger.get(key), (int, float)):
            logger[key] = str(logger[key])
    if isinstance(logger.get("tags"), list):
        logger["tags"] = [str(tag) if isinstance(tag, (int, float)) else tag for tag in logger["tags"]]


def _check_strategy(config: dict[str, Any], of_trainer: Any, is_selected: bool) -> None:
    """Check that the group ``strategy`` does not replace ``trainer.strategy`` against the user's will."""
    if not isinstance(config["strategy"], dict):
        raise ValueError(f"strategy: {config['strategy']} must be an entry of the defaults list, not a value. Move it.")
    if of_trainer == "auto" or (of_trainer == "ddp" and (is_selected or config["run"].get("strategy") != "slowmo")):
        return
    if of_trainer == "ddp":
        fix = "Select one explicitly, as in strategy=ddp or strategy=slowmo"
    else:
        fix = "Remove it with '~trainer.strategy', and set its options as +strategy.NAME=VALUE"
    raise ValueError(f"trainer.strategy={of_trainer} conflicts with the recipes' config group strategy. {fix}.")


def _by_name(key: str, node: Any) -> dict[str, Any]:
    """Return the objects of a group by name, whether it holds one object, a list or a mapping."""
    if isinstance(node, dict) and "_target_" in node:
        node = [node]
    if isinstance(node, list):
        node = {f"{key.replace('.', '_')}_{index}": each for index, each in enumerate(node)}
    if not isinstance(node, dict):
        return {}
    found = {}
    for name, each in node.items():
        if isinstance(each, dict) and "_target_" in each:
            found[name] = each
        elif each is not None:  # such as an experiment's settings for a logger that is not selected
            warnings.warn(f"{key}.{name} has no _target_ and is not used. Select its file to use it.", stacklevel=1)
    return found
