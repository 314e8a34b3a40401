"""Loads a folder of ``fairseq-preprocess`` as ``fairseq-train`` does, and names the cause if that is impossible."""

import os
import re
import struct
from itertools import count
from pathlib import Path
from typing import Any

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq.data import Dictionary, indexed_dataset
from fairseq.tasks.translation import TranslationTask

AGAIN = "Copy them again, or preprocess the text with `slowmo-binarize`."


def check_folder(folder: Path, source: str, target: str) -> None:
    """Check that a folder has the dictionaries and the three splits.

    Raises:
        ValueError: if fairseq would split its path.
        FileNotFoundError: with the missing files, and how to get them.
    """
    if os.pathsep in str(folder):
        raise ValueError(
            f"fairseq takes the {os.pathsep!r} in {folder} for a separator of folders that take turns, and the recipes "
            "read one folder. Rename it or link to it; further parts of the training set go beside train.* as train1.*."
        )
    missing = [f"dict.{each}.txt" for each in (source, target) if not (folder / f"dict.{each}.txt").is_file()]
    for split in ("train", "valid", "test"):
        if _prefix(folder, split, source, target) is None:
            missing.append(f"{split}.{source}-{target}.{source}.idx")
    if not missing:
        return
    languages = sorted(path.name.removeprefix("dict.").removesuffix(".txt") for path in folder.glob("dict.*.txt"))
    if len(languages) > 1 and not {source, target} <= set(languages):
        raise FileNotFoundError(
            f"No {', '.join(missing)} in {folder}, whose languages are {', '.join(languages)}. Name two of them as "
            "data.source and data.target."
        )
    raise FileNotFoundError(
        f"No {', '.join(missing)} in {folder}. `slowmo-binarize TEXT {folder} --source {source} --target {target}` "
        "creates them from the text in a folder TEXT. examples/scaling_nmt in fairseq's repository links to the "
        "WMT'16 English-German text, which is already encoded, so add --encoded."
    )


def read_dictionary(path: Path) -> Dictionary:
    """Return a dictionary, or raise a ValueError with its name."""
    try:
        return Dictionary.load(str(path))
    except Exception as error:  # fairseq raises even a plain Exception
        raise ValueError(f"{path} is no dictionary of fairseq ({error}). Copy it again.") from None


def load(task: TranslationTask, split: str) -> None:
    """Load a split into a task. The training set includes its further parts ``train1``, ``train2`` and so on.

    fairseq's own errors for incomplete files omit their names, or occur in mid-epoch.

    Raises:
        FileNotFoundError: if a file is missing.
        ValueError: if the files are damaged, empty or in a format that holds no tokens.
    """
    folder, source, target = Path(task.cfg.data), task.cfg.source_lang, task.cfg.target_lang
    prefixes = [_prefix(folder, split, source, target) or folder / f"{split}.{source}-{target}"]
    for number in count(1):
        if split != "train" or (part := _prefix(folder, f"train{number}", source, target)) is None:
            break
        prefixes.append(part)
    is_text = not Path(f"{prefixes[0]}.{source}.idx").is_file() and Path(f"{prefixes[0]}.{source}").is_file()
    for prefix in prefixes:
        for language in (source, target):
            _check_files(f"{prefix}.{language}", is_text)
    task.cfg.dataset_impl = "raw" if is_text else None  # fairseq infers the binary formats
    files = " and ".join(f"{prefix}.*" for prefix in prefixes)
    try:
        task.load_dataset(split, combine=split == "train")
        dataset = task.dataset(split)
        sides = [getattr(side, "datasets", [side]) for side in (dataset.src, dataset.tgt)]
        for sources, targets in zip(*sides, strict=True):
            _check_part(sources, targets)
    except (AssertionError, ValueError, struct.error) as error:
        raise ValueError(f"The files {files} are truncated or not line-aligned ({error}). {AGAIN}") from None
    finally:
        task.cfg.dataset_impl = None


def split_files(folder: Path, source: str, target: str) -> list[Path]:
    """Return the sorted files of all splits of a language pair."""
    languages = f"({re.escape(source)}|{re.escape(target)})"
    name = re.compile(rf"(train\d*|valid|test)\.{languages}-{languages}\.{languages}(\.bin|\.idx)?")
    return sorted(path for path in folder.iterdir() if name.fullmatch(path.name))


def _prefix(folder: Path, split: str, source: str, target: str) -> Path | None:
    """Return the prefix of a split's files. As in fairseq, files written for the reverse direction work too."""
    for ending in (".idx", ""):  # --dataset-impl raw writes text without an index
        for prefix in (f"{split}.{source}-{target}", f"{split}.{target}-{source}"):
            if (folder / f"{prefix}.{source}{ending}").is_file():
                return folder / prefix
    return None


def _check_files(stem: str, is_text: bool) -> None:
    for path in [stem] if is_text else [f"{stem}.idx", f"{stem}.bin"]:
        if not os.path.isfile(path):
            raise FileNotFoundError(f"There is no {path}. Copy it, or preprocess the text again.")
    if indexed_dataset.infer_dataset_impl(stem) == "huffman":
        raise ValueError(f"{stem}.idx is Huffman-coded, and has words instead of a dictionary's indices. Use mmap.")


def _check_part(sources: Any, targets: Any) -> None:
    """Raise a ValueError unless both sides are complete, and read those into memory that fairseq does not map."""
    if len(sources) != len(targets) or not len(sources):
        raise ValueError(f"{len(sources)} sentences have {len(targets)} translations")
    for side in (sources, targets):
        if isinstance(side, indexed_dataset.IndexedCachedDataset):  # --dataset-impl lazy or cached
            if os.path.getsize(f"{side.path}.bin") < side.data_offsets[-1] * side.element_size:
                raise ValueError("a .bin file is shorter than its index says")
            side.prefetch(range(len(side)))
        side[len(side) - 1]  # fails if a mapped .bin file is truncated
