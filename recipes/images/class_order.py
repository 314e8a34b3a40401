"""Finds the classes that the indices in a list of labels stand for. ImageNet alone has two common orders."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from recipes.images.label_rows import Row, split, without_predictions, words_in
from recipes.storage.cache import once_per_node
from recipes.storage.lines import iterate_lines

FIRST_IMAGES = {
    "ILSVRC2012_val_00000001": "n01751748",
    "ILSVRC2012_val_00000002": "n09193705",
    "ILSVRC2012_val_00000003": "n02105855",
    "ILSVRC2012_val_00000004": "n04263257",
    "ILSVRC2012_val_00000005": "n03125729",
}
"""The classes of ImageNet's first validation images, which tell its orders apart."""

LONG_LIST_BYTES = 2**20
"""The size above which one process of a node reads a list of training images for all."""

_IMAGE_NUMBER = re.compile(r"_\d+(?=\.[A-Za-z])")


def classes_of_indices(path: Path, rows: Mapping[str, tuple[Row, str]], classes: Sequence[str]) -> dict[str, str]:
    """Return the class of each image of a list whose labels are numbers.

    The order is that of the training list beside it, if there is one. Otherwise the numbers are those that name the
    class folders, or else indices among the sorted folders, which only ImageNet's known first images can confirm.

    Args:
        path: the list, such as ``val.txt``.
        rows: the row and the label of each image.
        classes: the sorted names of the training classes.

    Raises:
        ValueError: if a label is no index, or if the order is wrong or nothing confirms it.
    """
    training_list = path.with_name(path.name.replace("val", "train", 1))
    fix = f"Write each class's folder name in place of its index, or put the matching {training_list.name} beside it."
    stated = _stated_order(training_list, classes)
    known, written = set(classes), {label for _, label in rows.values()}
    if written <= known and not stated and not _could_be_other_indices(written, classes):
        return {image: label for image, (_, label) in rows.items()}
    for row, label in rows.values():
        if not label.isdecimal():
            raise row.error(f"has {label} where other lines have the index of a class. Correct that line.")
    indices = {image: int(label) for image, (_, label) in rows.items()}
    folder_numbers = {int(name): name for name in classes if name.isdecimal()}
    if stated:
        order, reading, is_certain = stated, f"the indices of {training_list.name}", True
    elif len(folder_numbers) == len(classes) and folder_numbers.keys() >= set(indices.values()):
        order, reading = folder_numbers, "the numbers that name the folders of train/"
        is_certain = not _could_be_other_indices({*map(str, indices.values())}, [*map(str, folder_numbers)])
    else:
        order, reading, is_certain = (
            dict(enumerate(classes)),
            "indices from 0 among the sorted folders of train/",
            False,
        )
    for image, index in indices.items():
        if index not in order:
            raise rows[image][0].error(
                f"has the label {index}, but the {len(order):,} training classes have the indices {min(order)} to "
                f"{max(order)}. Either train/ lacks classes, or the list has other indices, such as the ids of "
                f"ImageNet's devkit, which no offset converts. {fix}"
            )
    labels = {image: order[index] for image, index in indices.items()}
    is_imagenet = FIRST_IMAGES.keys() <= labels.keys() and known.issuperset(FIRST_IMAGES.values())
    for image, right in FIRST_IMAGES.items():
        if is_imagenet and labels[image] != right:
            raise rows[image][0].error(
                f"gives an image of {right} the class {labels[image]}, so the list's labels are not {reading}. {fix}"
            )
    if not is_certain and not is_imagenet:
        raise ValueError(
            f"Nothing confirms that the labels in {path} are {reading}, and with another order the validation "
            f"accuracy would be meaningless. {fix}"
        )
    return labels


def _could_be_other_indices(labels: Collection[str], classes: Sequence[str]) -> bool:
    """Return whether labels that name folders could also count them from 0, as with the folders 1, 2 and 3."""
    indices = {str(index): name for index, name in enumerate(sorted(classes, key=_by_value))}
    return all(label in indices for label in labels) and any(indices[label] != label for label in labels)


def _stated_order(path: Path, classes: Sequence[str]) -> dict[int, str]:
    """Return the class of each index in a list of training images, such as ``n01440764/1.JPEG 0``, if it exists."""
    if not path.is_file() or not (size := path.stat().st_size):
        return {}
    read = partial(_read_order, path, classes)
    return dict(once_per_node(path, f"order 1 {list(classes)}", read) if size > LONG_LIST_BYTES else read())


def _read_order(path: Path, classes: Sequence[str]) -> list[tuple[int, str]]:
    known = {" ".join(words_in(name)): name for name in classes} | {name: name for name in classes}
    order: dict[int, str] = {}
    for row in without_predictions(split(path, _distinct_lines(path))):
        cells = [cell for cell in row.cells if cell]
        is_table = len(cells) > 1 and cells[-1].isdecimal()
        *before, index = cells if is_table else row.words
        if not before or not index.isdecimal():
            continue
        paths = (" ".join(before[start:]) for start in range(len(before) - 1 if is_table else 0, len(before)))
        name = next(filter(None, (_class_in(each, known) for each in paths)), None)
        if name is not None and (earlier := order.setdefault(int(index), name)) != name:
            raise row.error(f"has the index that earlier lines give to {earlier}. Give each class an index of its own.")
    return list(order.items()) if len(order) == len(set(order.values())) else []  # else the numbers count the images


def _distinct_lines(path: Path) -> Iterator[tuple[int, str]]:
    """Yield a list's numbered lines, except those that differ from the line before only in their image's number."""
    before = None
    for number, line in enumerate(iterate_lines(path), 1):
        if (general := _IMAGE_NUMBER.sub("", line)) != before:
            yield number, line
        before = general


def _class_in(path: str, classes: Mapping[str, str]) -> str | None:
    """Return the class that an image's path has as a folder, or at the start of its file's name."""
    *folders, file = path.split("/")
    name = next((classes[part] for part in (*reversed(folders), file.partition("_")[0]) if part in classes), None)
    return None if name is not None and name.isdecimal() and not folders else name


def _by_value(name: str) -> list[str | int]:
    """Return the key that sorts ``class_2`` before ``class_10``."""
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", name)]
