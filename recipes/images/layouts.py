"""Finds the images and classes of an ImageNet download in place, and says how to convert forms that cannot be read.

Class indices come from ``train/``. With both ``val/`` (or ``valid/``, ``validation/``) and ``test/``, each is used for
its purpose, and a single one serves for both. Greyscale images of more than 8 bits are scaled by the bit depth that the
data use, which ``imagenet`` infers from 64 training images. An image that this scale would clip is refused.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path

from lightning.fabric.utilities.rank_zero import rank_zero_warn

from recipes.images import files
from recipes.images.label_lists import DEVKIT, read_labels

KAGGLE = ("ILSVRC", "Data", "CLS-LOC")
"""The folders between the top of Kaggle's download, which has the validation labels, and its splits."""

EXTRACT_CLASSES = 'for tar in n*.tar; do mkdir -p "${tar%.tar}" && tar -xf "$tar" -C "${tar%.tar}"; done'

INTO_FOLDERS = "to train/<class>/ or val/<class>/"

OTHER_FORMS = {
    r"ILSVRC2012_img_\w+\.tar": (
        "ImageNet's original archives",
        f"Extract ILSVRC2012_img_train.tar into train/, ILSVRC2012_img_val.tar into val/ and {DEVKIT}.tar.gz beside "
        f"them, and then run `{EXTRACT_CLASSES}` in train/",
    ),
    r".*[-_]\d+\.tar|\d+\.tar": (
        "WebDataset shards",
        f"Extract them with tar, and move each image {INTO_FOLDERS}, where <class> is the text of its .cls file",
    ),
    r".*\.(parquet|arrow)": (
        "Parquet or Arrow tables",
        f"Open them with Hugging Face's `datasets`, and save each row's image {INTO_FOLDERS} by its label",
    ),
    r".*\.tfrecords?(-.*)?|(train|validation)-\d+-of-\d+": (
        "TFRecord files",
        f"Read them with tf.data.TFRecordDataset, and write each record's encoded image {INTO_FOLDERS}",
    ),
    r".*\.(mdb|lmdb|rec|beton|ffcv|h5|hdf5|npz)|train_data_batch_\d+": (
        "images that are packed into a database or into arrays",
        f"Read them with the library that wrote them, and save each image {INTO_FOLDERS}",
    ),
    r".*\.(zip|tar|tgz|tar\.\w+)": ("an archive", "Extract it, and set data.root= to the extracted folder"),
}
"""For each pattern of file names: what such files are, and how to convert them."""

Rows = list[tuple[str, int]]
"""The path and the class index of each image."""


def find_images(root: Path, union: bool = False) -> dict[str, Rows]:
    """Return the images of ``train`` and ``val``, and of ``test`` if that is a third split with labels.

    Args:
        root: a folder of splits with class folders, Kaggle's download, or Tiny ImageNet. The validation images may be
            in one folder, with a list of :data:`recipes.images.label_lists.READERS` in it or beside it.
        union: whether a split may consist of several folders.

    Raises:
        FileNotFoundError: if a split is missing; the message says how to get or convert the data.
        ValueError: if classes have not been extracted, validation images have no training class, or a split has
            several folders without ``union``.
    """
    root = _top_of_splits(root)
    listed = files.listed(root) if root.is_dir() else []
    names = [name for name in listed if name[-10:] != "_boxes.txt"]  # Tiny ImageNet has one in each class
    folders = _by_folder(names)
    _check_extracted(root, folders)
    flat = _take_flat_validation(root, folders)
    images = files.images_by_class((name for of_folder in folders.values() for name in of_folder), union)
    for place, of_class in flat.items():
        images.setdefault(place, []).extend(of_class)
    labels: dict[str, list[str]] = {}
    for folder, label in sorted(images):
        labels.setdefault(folder, []).append(label)
    splits = files.assign_splits(root, labels)
    if "val" not in splits and "test" in splits:
        splits["val"] = splits.pop("test")
    for split in ("train", "val"):
        if split not in splits:
            raise FileNotFoundError(f"{root} has no images in {split}/<class>/. {_advice(root, split, folders)}")
    classes, prefix = labels[splits["train"]], os.path.join(root, "")
    found: dict[str, Rows] = {split: [] for split in splits}
    for split, folder in splits.items():
        numbers = files.numbered(labels[folder], classes, f"{root}/{folder}")
        for label, number in zip(labels[folder], numbers, strict=True):
            found[split] += [(prefix + name, number) for name in sorted(images[folder, label])]
    if unscored := sorted(set(classes) - set(labels[splits["val"]])):
        rank_zero_warn(f"{root}: {splits['val']}/ has no images of these training classes: {files.some(unscored)}.")
    return found


def _top_of_splits(root: Path) -> Path:
    """Return the folder of the splits in Kaggle's download, whose annotations have the same tree; else ``root``."""
    below = (root.joinpath(*KAGGLE[start:]) for start in range(len(KAGGLE)))
    return root if (root / "train").is_dir() else next((path for path in below if path.is_dir()), root)


def _by_folder(names: Sequence[str]) -> dict[str, list[str]]:
    folders: dict[str, list[str]] = {}
    for name in names:
        folders.setdefault(name.rpartition("/")[0], []).append(name)
    return folders


def _split_of(folder: str) -> str | None:
    """Return the split whose images a folder would hold without class folders: ``val`` for ``val/images``."""
    return files.SPLITS.get(folder.removesuffix("/images").rpartition("/")[2].lower())


def _images_in(names: Sequence[str]) -> list[str]:
    suffixes = tuple(files.SUFFIXES)
    return [name for name in names if name.lower().endswith(suffixes) and "/." not in name and "__MACOSX" not in name]


def _check_extracted(root: Path, folders: dict[str, list[str]]) -> None:
    """Raise a ValueError if some of ImageNet's training classes exist only as archives."""
    for folder, names in folders.items():
        if _split_of(folder) != "train":
            continue
        archives = [name for name in names if re.search(r"/n\d{8}\.tar$", name)]
        if packed := [Path(name).name for name in archives if name.removesuffix(".tar") not in folders]:
            raise ValueError(
                f"{root / folder} has classes that have not been extracted: {files.some(packed)}. Run "
                f"`{EXTRACT_CLASSES}` in that folder."
            )


def _take_flat_validation(root: Path, folders: dict[str, list[str]]) -> dict[tuple[str, str], list[str]]:
    """Return the validation images that a list labels, by split folder and class, and remove them from ``folders``.

    The flat test folder beside them is removed too: its labels are private.
    """
    found: dict[tuple[str, str], list[str]] = {}
    for folder in [folder for folder in folders if _split_of(folder) == "val"]:
        split, images = Path(folder.removesuffix("/images")), _images_in(folders[folder])
        if not images:
            continue
        places = [root / split, root / split.parent, *_above_kaggles_splits(root / split.parent)]
        listing = read_labels(places, _training_classes(split.parent, folders), {Path(name).stem for name in images})
        if listing is None:
            continue
        path, labels = listing
        if missing := [name for name in images if Path(name).stem not in labels]:
            raise ValueError(f"{path} has no label for {files.some(missing)}. Replace the list, or remove the images.")
        for name in images:
            found.setdefault((split.name.lower(), labels[Path(name).stem]), []).append(name)
        del folders[folder]
    if found:
        for folder in [folder for folder in folders if _split_of(folder) == "test"]:
            del folders[folder]
    return found


def _above_kaggles_splits(top: Path) -> list[Path]:
    """Return the folders up to the top of Kaggle's download, both along the given path and where its links lead."""
    paths = Path(os.path.abspath(top)), top.resolve()
    return [folder for path in paths if path.name == KAGGLE[-1] for folder in path.parents[: len(KAGGLE)]]


def _training_classes(top: Path, folders: dict[str, list[str]]) -> list[str]:
    depth, classes = len(top.parts), set()
    for folder, names in folders.items():
        parts = Path(folder).parts
        is_in_class = parts[:depth] == top.parts and len(parts) > depth + 1 and _split_of(parts[depth]) == "train"
        if is_in_class and any(_images_in([name]) for name in names):
            classes.add(parts[depth + 1])
    return sorted(classes)


def _advice(root: Path, split: str, folders: dict[str, list[str]]) -> str:
    """Say what a folder has in place of a split, and what to do about it."""
    if any(_split_of(folder) == split and _images_in(names) for folder, names in folders.items()):
        if split == "train":
            return "They are all in one folder: move each to train/<class>/. ImageNet's names start with their class."
        return (
            "They are all in one folder, so put the list of their labels beside it: Kaggle's LOC_val_solution.csv, the "
            f"extracted {DEVKIT}/, imagenet_2012_validation_synset_labels.txt, or a val.txt whose lines have an "
            "image and its class."
        )
    names = [root.name] if root.is_file() else [name.rpartition("/")[2] for each in folders.values() for name in each]
    for pattern, (form, conversion) in OTHER_FORMS.items():
        if example := next(filter(re.compile(pattern).fullmatch, names), None):
            return f"It has {form} ({example}), which cannot be read directly. {conversion}."
    return (
        "Set data.root= to a folder with train/<class>/ and val/, to Kaggle's download or to Tiny ImageNet. ImageNet "
        "(ILSVRC2012) is at https://image-net.org/download after registration."
    )
