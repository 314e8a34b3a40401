"""Counts what a data module has found, refuses data that cannot be right, and compares them with a paper's."""

from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf

Inventory = dict[str, int | str]
"""The sizes and kinds of a data set, such as ``{"classes": 10, "training_images": 50000, "pixels": "original"}``."""

TRAINING_TOLERANCE = 1e-4
"""The fraction by which a training set's size may differ from a paper's, as after removing a few damaged files."""

OUTPUTS = ("model.network.num_classes", "model.network.classes")
"""The keys of an image classifier's number of outputs."""


def inventory_of(data: Any) -> Inventory:
    """Return the inventory of a prepared data module; it is empty for those that are not the recipes'."""
    return data._inventory() if hasattr(data, "_inventory") else {}


def _validates_on_test_set(inventory: Mapping[str, int | str]) -> bool:
    """Return whether data of the recipes validate on their test set. They then count no validation set."""
    splits = {name.partition("_")[0] for name in inventory}
    return "test" in splits and "validation" not in splits


def described(inventory: Mapping[str, int | str]) -> str:
    """Return a phrase such as ``10 classes, 50,000 training images``."""
    return ", ".join(f"{_shown(value)} {name.replace('_', ' ')}" for name, value in inventory.items())


def differences(inventory: Mapping[str, int | str], paper: Mapping[str, Any] | None) -> list[str]:
    """Return a phrase for each entry that differs from the ``data`` of an experiment's ``paper``."""
    found = []
    for name, stated in ((paper or {}).get("data") or {}).items():
        value = inventory.get(name, stated)
        is_close = name.startswith("training_") and abs(value - stated) <= TRAINING_TOLERANCE * stated
        if value != stated and not is_close:
            found.append(f"{described({name: value})} instead of {_shown(stated)}")
    return found


def report_lines(inventory: Mapping[str, int | str], paper: Mapping[str, Any] | None) -> list[str]:
    """Return the sentences that say what was found, and how it differs from a paper's data."""
    lines = [f"Data: {described(inventory)}."] if inventory else []
    if other := differences(inventory, paper):
        lines.append(f"These data deviate from the paper's, so reports omit its figure: {', '.join(other)}.")
    return lines


def check_inventory(inventory: Mapping[str, Any], config: DictConfig) -> None:
    """Check that the model fits the data, and that a classifier's images fill one global batch.

    Raises:
        ValueError: with the cause and the fix.
    """
    if "source_dictionary_entries" in inventory and OmegaConf.select(config, "model.settings.share_all_embeddings"):
        raise ValueError(
            f"{config.data.get('root')} has a separate dictionary for each language, but the model shares one "
            "embedding. Preprocess with --joined-dictionary, or set model.settings.share_all_embeddings=false."
        )
    if "classes" not in inventory or not config.model._target_.startswith("recipes."):
        return
    place, classes, images = config.data.get("root", "The data set"), inventory["classes"], inventory["training_images"]
    if classes < 2:
        raise ValueError(
            f"{place} has a single class, so every run would score 100 %. The class folders must be directly in "
            "train/ and val/, and not a level deeper as in train/images/<class>/."
        )
    for key in OUTPUTS:
        outputs = OmegaConf.select(config, key)
        if isinstance(outputs, int) and classes > outputs:
            raise ValueError(
                f"{place} has {classes:,} classes, but the network has {outputs:,} outputs. Remove the folders of "
                f"train/ that are no classes, or set {key}={classes}."
            )
    devices = config.trainer.devices if isinstance(config.trainer.devices, int) else 1
    batches, size = config.strategy.get("workers") or config.trainer.num_nodes * devices, config.data.get("batch_size")
    if isinstance(size, int) and images < batches * size:
        raise ValueError(
            f"{place} has {images:,} training images, too few for one step with {batches} batches of {size}. Complete "
            "the data, or lower data.batch_size."
        )


def _shown(value: int | str) -> str:
    return f"{value:,}" if isinstance(value, int) else value
