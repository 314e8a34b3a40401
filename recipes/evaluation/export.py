"""Writes a trained network as a folder for other programs, and prints the code that opens it."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
from hydra.utils import get_object
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.arguments import requested
from recipes.configuration.config import SPECIAL, instantiated
from recipes.images.data import ImageNet, InMemoryImages
from recipes.images.module import ImageClassifier
from recipes.storage.cache import atomic_folder

PREPROCESSING = "preprocessing.json"
"""The file that describes the input of an exported image classifier."""

_IN_TORCHVISION = {"recipes.images.networks.imagenet_resnet50": "torchvision.models.resnet50"}
"""The recipes' networks that differ from one of torchvision's only in their first weights."""


def export(model: Any, config: DictConfig, step: int, folder: Path) -> None:
    """Write a translation model in fairseq's format, and any other as the state dict of its network.

    Args:
        model: the trained module.
        config: the configuration that it was built from.
        step: the number of steps that it was trained for.
        folder: the new folder.

    Raises:
        ValueError: if the module has weights outside its ``network``.
    """
    if not all(name.startswith("network.") for name in model.state_dict()):
        raise ValueError(
            f"--export needs a module with all its weights in self.network, and {type(model).__name__} has others. "
            "Use --save, which writes a Lightning checkpoint."
        )
    translation = sys.modules.get("recipes.translation")  # importing it needs fairseq
    if translation and isinstance(model, translation.Translation):
        _for_fairseq(model, instantiated(config.data), step, folder)
        return
    preprocessing = _preprocessing(config.data)
    with atomic_folder(folder, _is_cache=False) as made:
        torch.save(model.network.state_dict(), made / "model.pt")
        if preprocessing:
            (made / PREPROCESSING).write_text(json.dumps(preprocessing) + "\n", encoding="utf-8")
    lines = _loading_code(config.model, folder / "model.pt", preprocessing)
    print(f"Exported {folder}: {', '.join(sorted(os.listdir(folder)))}. Open it with:\n")
    print("".join(f"    {line}\n" for line in lines), flush=True)


def export_translation(checkpoint: dict[str, Any], folder: Path, trust_code: bool) -> None:
    """Write the translation model that a checkpoint describes by itself."""
    from recipes.translation.export import restored

    _for_fairseq(restored(checkpoint, trust_code), None, checkpoint.get("global_step", 0), folder)


def _for_fairseq(model: Any, data: Any, step: int, folder: Path) -> None:
    from recipes.translation import export as _export

    with atomic_folder(folder, _is_cache=False) as made:
        _export.export(model, data, made, folder.resolve(), step)
    others = ", ".join(sorted({*os.listdir(folder)} - {"model.pt"}))
    print(f"Exported {folder / 'model.pt'}: fairseq's checkpoint, with {others}.", flush=True)


def _preprocessing(data: DictConfig) -> dict[str, Any]:
    """Return how the recipes' data module prepares a test image with values in [0, 1]; empty for any other data."""
    kind = get_object(data._target_)
    if not (isinstance(kind, type) and issubclass(kind, (ImageNet, InMemoryImages))):
        return {}
    module = instantiated(data)  # reads no files
    if isinstance(module, ImageNet):
        return {"resize": module._resize, "crop": module._size, "mean": [*module.MEAN], "std": [*module.STD]}
    of_bytes = {"mean": module.normalize.mean, "std": module.normalize.std}
    return {name: [round(value / 255, 6) for value in each.flatten().tolist()] for name, each in of_bytes.items()}


def _network(config: DictConfig, modules: set[str]) -> str:
    """Return the Python that builds the network of a ``model`` section, and add the modules that it needs to a set."""
    model: Any = OmegaConf.to_container(config)
    if get_object(model["_target_"]) is not ImageClassifier:
        return _expression(model | dict.fromkeys(requested(config)), modules) + ".network"
    network = model["network"]
    if target := _IN_TORCHVISION.get(network["_target_"]):
        network |= {"_target_": target} | ({"weights": None} if "weights" in network else {})
    return _expression(network, modules)


def _loading_code(model: DictConfig, weights: Path, preprocessing: dict[str, Any]) -> list[str]:
    """Return the lines of Python that define ``network`` and, for images, ``preprocess``."""
    modules = {"torch"}
    lines = [f"network = {_network(model, modules)}"]
    lines += [f"network.load_state_dict(torch.load({str(weights)!r}))", "network.eval()"]
    if preprocessing:
        modules.add("torchvision.transforms as T")
        crop = "T.Resize({resize}), T.CenterCrop({crop}), " if "crop" in preprocessing else ""
        steps = (crop + "T.ToTensor(), T.Normalize({mean}, {std})").format(**preprocessing)
        lines.append(f"preprocess = T.Compose([{steps}])")
    return [*(f"import {name}" for name in sorted(modules)), *lines]


def _expression(node: Any, modules: set[str]) -> str:
    """Return the Python that builds a node of a configuration, and add the modules that it needs to a set."""
    if isinstance(node, list):
        return f"[{', '.join(_expression(each, modules) for each in node)}]"
    if not isinstance(node, dict):
        return repr(node)
    if "_target_" not in node:
        return "{" + ", ".join(f"{key!r}: {_expression(each, modules)}" for key, each in node.items()) + "}"
    name = f"lightning_slowmo.{node['_target_']}" if node["_target_"].startswith("recipes.") else node["_target_"]
    parent = name.rpartition(".")[0]
    while "." in parent and isinstance(get_object(parent), type):  # a class method
        parent = parent.rpartition(".")[0]
    modules.add(parent)
    arguments = [_expression(each, modules) for each in node.get("_args_", ())]
    arguments += [f"{key}={_expression(each, modules)}" for key, each in node.items() if key not in SPECIAL]
    if node.get("_partial_"):
        modules.add("functools")
        return f"functools.partial({', '.join([name, *arguments])})"
    return f"{name}({', '.join(arguments)})"
