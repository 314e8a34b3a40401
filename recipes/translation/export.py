"""Writes a translation model as a folder that fairseq's ``from_pretrained`` and ``fairseq-generate`` open."""

from pathlib import Path
from typing import Any

import torch
from omegaconf import OmegaConf

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq.dataclass.configs import FairseqConfig

from recipes.configuration.targets import check_targets
from recipes.translation.data import TranslationData
from recipes.translation.languages import language_code
from recipes.translation.module import Translation, _codes_of, _loadable, dictionary_texts


def export(model: Translation, data: TranslationData | None, folder: Path, destination: Path, step: int) -> None:
    """Write ``model.pt``, the dictionaries and, if the recipes have learned them, the BPE codes.

    Args:
        model: the trained model.
        data: the data that it was trained on, for the codes if its checkpoint has none.
        folder: an empty folder to write to.
        destination: the absolute path that the folder will have. ``from_pretrained`` also opens it at any other.
        step: the number of steps that the model was trained for.
    """
    dictionaries = {side: _loadable(text) for side, text in dictionary_texts(model.task).items()}
    source, target = model.task.cfg.source_lang, model.task.cfg.target_lang
    (folder / f"dict.{source}.txt").write_text(dictionaries["source"], encoding="utf-8")
    (folder / f"dict.{target}.txt").write_text(dictionaries["target"], encoding="utf-8")

    config = _plain(FairseqConfig)
    config["task"] = _plain(model.task.cfg) | {"_name": "translation", "data": str(destination)}
    config["model"] = {"_name": model.architecture, "arch": model.architecture, **model.settings}
    config["criterion"] = {"_name": "label_smoothed_cross_entropy", "label_smoothing": model.label_smoothing}
    config["generation"] |= model.generation
    if codes := model._codes or _codes_from(data, model):
        (folder / "bpecodes").write_text(codes, encoding="utf-8")
        config["bpe"] = {"_name": "subword_nmt", "bpe_codes": str(destination / "bpecodes")}
        config["tokenizer"] = {"_name": "moses", "moses_no_dash_splits": True, "moses_no_escape": True}  # as RawText
        config["tokenizer"] |= {"source_lang": language_code(source), "target_lang": language_code(target)}
    else:
        print("There are no BPE codes to export, so the model reads and writes text in the encoding of its data.")

    history = {"criterion_name": type(model.criterion).__name__, "lr_scheduler_state": {}, "num_updates": step}
    weights = model.get_submodule("network").state_dict()
    torch.save(
        {"cfg": config, "model": weights, "optimizer_history": [history], "extra_state": {}}, folder / "model.pt"
    )


def _codes_from(data: TranslationData | None, model: Translation) -> str | None:
    """Return the data's BPE codes; None if the data are absent, or have other dictionaries than the model."""
    if data is None:
        return None
    try:
        data.prepare_data()
    except FileNotFoundError:
        return None
    return _codes_of(data.task) if dictionary_texts(data.task) == dictionary_texts(model.task) else None


def restored(checkpoint: dict[str, Any], trust_code: bool = False) -> Translation:
    """Return the model of a checkpoint, from its own hyperparameters and dictionaries.

    Raises:
        recipes.configuration.targets.UntrustedError: if fairseq could run code that the hyperparameters name.
    """
    names = "architecture", "settings", "label_smoothing", "generation"
    arguments = {name: checkpoint["hyper_parameters"][name] for name in names}
    if not trust_code:
        check_targets({"model": arguments})
    model = Translation(optimizer=torch.optim.Adam, **arguments)
    model.on_load_checkpoint(checkpoint)
    model.load_state_dict(checkpoint["state_dict"])
    return model


def _plain(config: Any) -> Any:
    """Return one of fairseq's dataclasses as plain values, since its loader reads with ``weights_only=True``."""
    return OmegaConf.to_container(OmegaConf.structured(config), enum_to_str=True)
