"""Reads the lists that give the class of each image in a flat validation folder."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from recipes.storage.lines import read_text

DEVKIT = "ILSVRC2012_devkit_t12"

GROUND_TRUTH = "ILSVRC2012_validation_ground_truth.txt"

Labels = dict[str, str]
"""The class of each image, by the file's name without its suffix."""


def read_labels(folders: Sequence[Path], classes: Sequence[str]) -> tuple[Path, Labels] | None:
    """Return the first list of labels in some folders and its contents; None if they have none.

    Args:
        folders: the folders to search, in order.
        classes: the sorted names of the training classes.

    Raises:
        ValueError: if the list does not identify the classes.
    """
    for name, read in READERS.items():
        for folder in folders:
            if (path := folder / name).is_file():
                return path, read(path, classes)
    return None


def _by_name(path: Path, classes: Sequence[str]) -> Labels:
    """Read lines that start with an image and its class, as Kaggle and Tiny ImageNet write them."""
    return dict(_pairs(path))


def _by_index(path: Path, classes: Sequence[str]) -> Labels:
    """Read lines of an image and the index of its class among the sorted classes, as Caffe and MLPerf write them."""
    names = {str(index): name for index, name in enumerate(classes)} | {name: name for name in classes}
    labels = dict(_pairs(path))
    if unknown := sorted(set(labels.values()) - names.keys()):
        raise ValueError(
            f"{path} has the label {unknown[0]}, but the {len(classes):,} training classes have the indices 0 to "
            f"{len(classes) - 1}. Complete train/, or write each class's folder name in place of its index."
        )
    return {image: names[label] for image, label in labels.items()}


def _by_line(path: Path, classes: Sequence[str]) -> Labels:
    """Read one class per line, in the order of ImageNet's numbered validation images."""
    return {f"ILSVRC2012_val_{number:08d}": label for number, label in enumerate(read_text(path).split(), 1)}


def _by_devkit_id(path: Path, classes: Sequence[str]) -> Labels:
    """Read the devkit's list. Its ids are not in the order of the class folders, and ``meta.mat`` names them."""
    from scipy.io import loadmat

    meta = path.with_name("meta.mat")
    if not meta.is_file():
        raise ValueError(f"{path} has ids whose classes are in the devkit's data/meta.mat. Copy that file to {meta}.")
    names = {str(int(each["ILSVRC2012_ID"])): str(each["WNID"]) for each in loadmat(meta, squeeze_me=True)["synsets"]}
    return {image: names.get(label, label) for image, label in _by_line(path, classes).items()}


def _pairs(path: Path) -> Iterator[tuple[str, str]]:
    for line in read_text(path).splitlines():
        if len(words := line.replace(",", " ").split()) > 1:
            yield Path(words[0]).stem, words[1]


READERS: dict[str, Callable[[Path, Sequence[str]], Labels]] = {
    "LOC_val_solution.csv": _by_name,
    "val_annotations.txt": _by_name,
    "imagenet_2012_validation_synset_labels.txt": _by_line,
    "synset_labels.txt": _by_line,
    f"{DEVKIT}/data/{GROUND_TRUTH}": _by_devkit_id,
    GROUND_TRUTH: _by_devkit_id,
    "val_map.txt": _by_index,
    "val.txt": _by_index,
}
"""The reader of each known list, in order of preference."""
