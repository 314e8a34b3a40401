"""Writes a translation model as a folder that fairseq's ``from_pretrained`` and ``fairseq-generate`` open."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import torch
from omegaconf import OmegaConf

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq.dataclass.configs import FairseqConfig

from recipes.translation.data import TranslationData
from recipes.translation.languages import language_code
from recipes.translation.module import Translation, dictionary_texts


def export(model: Translation, data: TranslationData, folder: Path, destination: Path, step: int) -> None:
    """Write ``model.pt``, the dictionaries and, if the recipes have learned them, the BPE codes.

    Args:
        model: the trained model.
        data: the data that it was trained on.
        folder: an empty folder to write to.
        destination: the absolute path that the folder will have. ``from_pretrained`` also opens it at any other.
        step: the number of steps that the model was trained for.

    Raises:
        ValueError: if the data have other dictionaries than the model, so that their BPE codes may differ too.
    """
    data.prepare_data()
    dictionaries = dictionary_texts(model.task)
    if dictionaries != dictionary_texts(data.task):
        raise ValueError(f"The checkpoint was trained with other dictionaries than those in {data.folder}.")
    source, target = model.task.cfg.source_lang, model.task.cfg.target_lang
    (folder / f"dict.{source}.txt").write_text(dictionaries["source"], encoding="utf-8")
    (folder / f"dict.{target}.txt").write_text(dictionaries["target"], encoding="utf-8")

    config = _plain(FairseqConfig)
    config["task"] = _plain(model.task.cfg) | {"_name": "translation", "data": str(destination)}
    config["model"] = {"_name": model.architecture, "arch": model.architecture, **model.settings}
    config["criterion"] = {"_name": "label_smoothed_cross_entropy", "label_smoothing": model.label_smoothing}
    config["generation"] |= model.generation
    if (data.folder / "codes").is_file():
        shutil.copyfile(data.folder / "codes", folder / "bpecodes")
        config["bpe"] = {"_name": "subword_nmt", "bpe_codes": str(destination / "bpecodes")}
        config["tokenizer"] = {"_name": "moses", "moses_no_dash_splits": True, "moses_no_escape": True}  # as RawText
        config["tokenizer"] |= {"source_lang": language_code(source), "target_lang": language_code(target)}

    history = {"criterion_name": type(model.criterion).__name__, "lr_scheduler_state": {}, "num_updates": step}
    weights = model.get_submodule("network").state_dict()
    torch.save(
        {"cfg": config, "model": weights, "optimizer_history": [history], "extra_state": {}}, folder / "model.pt"
    )


def _plain(config: Any) -> Any:
    """Return one of fairseq's dataclasses as plain values, since its loader reads with ``weights_only=True``."""
    return OmegaConf.to_container(OmegaConf.structured(config), enum_to_str=True)
