"""Reads the lists that give the class of each image in a flat validation folder, also as spreadsheets save them.

A list lies in the validation folder or beside it. One of its lines has

* an id, whose class is in ``meta.mat``, in the devkit's ``ILSVRC2012_validation_ground_truth.txt``;
* a class, in the order of the images' numbers, in ``imagenet_2012_validation_synset_labels.txt`` and
  ``synset_labels.txt``;
* an image, and its class or the index of that class, in ``val.txt``, ``val_map.txt``, Kaggle's ``LOC_val_solution.csv``
  and Tiny ImageNet's ``val_annotations.txt``.

:mod:`~recipes.images.label_rows` has the forms of a line, and :mod:`~recipes.images.class_order` the order of indices.

A list may have a header, row numbers, quotes, commas, semicolons, tabs and Windows' paths, and names may contain
spaces. A header selects the column of labels by a title such as ``label`` or ``class``, and never one of predictions. A
line that cannot be read, or has two classes, is refused by its number.
"""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from recipes.images.class_order import classes_of_indices
from recipes.images.label_rows import WORDNET_ID, Row, image_rows, rows_of, without_predictions

DEVKIT = "ILSVRC2012_devkit_t12"

GROUND_TRUTH = "ILSVRC2012_validation_ground_truth.txt"

VALIDATION_IMAGES = 50_000

Labels = dict[str, str]
"""The class of each image, by the file's name without its suffix."""


def read_labels(
    folders: Sequence[Path], classes: Sequence[str], images: Collection[str] = ()
) -> tuple[Path, Labels] | None:
    """Return the first list of labels in some folders and its contents; None if they have none.

    Args:
        folders: the folders to search, in order.
        classes: the sorted names of the training classes.
        images: the names, without suffix, of the images to label. By default, the list must show which they are.

    Raises:
        ValueError: if the list does not identify the classes.
    """
    for name, read in READERS.items():
        for folder in folders:
            if (path := folder / name).is_file():
                return path, read(path, classes, images)
    return None


def _by_name(path: Path, classes: Sequence[str], images: Collection[str]) -> Labels:
    """Read lines that have an image and its class, as Kaggle and Tiny ImageNet write them."""
    return _named(image_rows(path, classes, images), classes, images)


def _named(rows: dict[str, tuple[Row, str]], classes: Sequence[str], images: Collection[str]) -> Labels:
    known = set(classes)
    for image, (row, label) in rows.items():
        if image in images and label not in known and not WORDNET_ID.fullmatch(label):
            raise row.error(f"has {label} where the name of a folder of train/ should be. Correct that line.")
    return {image: label for image, (_, label) in rows.items()}


def _by_index(path: Path, classes: Sequence[str], images: Collection[str]) -> Labels:
    """Read lines of an image and its class or the index of its class, as Caffe and MLPerf write them."""
    rows = image_rows(path, classes, images)
    if not any(label.isdecimal() for _, label in rows.values()):
        return _named(rows, classes, images)
    return classes_of_indices(path, rows, classes)


def _by_line(path: Path, classes: Sequence[str], images: Collection[str]) -> Labels:
    """Read one class per line, in the order of ImageNet's numbered validation images."""
    known = set(classes)
    return _in_order(path, lambda word: word in known or bool(WORDNET_ID.fullmatch(word)), images, classes)


def _by_devkit_id(path: Path, classes: Sequence[str], images: Collection[str]) -> Labels:
    """Read the devkit's list. Its ids are not in the order of the class folders, and ``meta.mat`` names them."""
    from scipy.io import loadmat

    meta = path.with_name("meta.mat")
    if not meta.is_file():
        raise ValueError(f"{path} has ids whose classes are in the devkit's data/meta.mat. Copy that file to {meta}.")
    names = {str(int(each["ILSVRC2012_ID"])): str(each["WNID"]) for each in loadmat(meta, squeeze_me=True)["synsets"]}
    return {image: names[label] for image, label in _in_order(path, names.__contains__, images).items()}


def _in_order(
    path: Path, is_label: Callable[[str], bool], images: Collection[str], classes: Sequence[str] = ()
) -> Labels:
    """Read a list whose n-th label is that of the n-th image. A line too many or too few would shift all later ones."""
    rows = list(without_predictions(rows_of(path, classes)))
    if len(rows) == 1:  # all labels are on one line
        rows = [rows[0]._replace(words=[word]) for word in rows[0].words]
    rows = [_without_remarks(row, is_label) for row in rows]
    labelled = [index for index, row in enumerate(rows) if len(row.words) <= 2 and is_label(row.words[-1])]
    if not labelled:
        raise rows[0].error("should have one class, and no other line has one either. Replace the list.")
    header, body = rows[: labelled[0]], rows[labelled[0] : labelled[-1] + 1]
    while len(body) > 1 and len(body[0].words) != len(body[-1].words):  # such as ",1" above a numbered column
        header.append(body.pop(0))
    counter = [row.words[:-1] for row in body]
    is_numbered = any(counter == [[str(n)] for n in range(first, first + len(body))] for first in (0, 1))
    for row in body:
        if len(row.words) > 1 + is_numbered or not is_label(row.words[-1]):
            raise row.error("should have one class and nothing else. Correct or remove that line.")
    labels = {f"ILSVRC2012_val_{number:08d}": row.words[-1] for number, row in enumerate(body, 1)}
    if header and images and len(labels) != VALIDATION_IMAGES and max(labels) != max(images):
        raise header[-1].error(
            f"is either a header or a damaged label: the {len(labels):,} labels below it do not end with the last "
            f"image, {max(images)}. Correct or remove that line."
        )
    return labels


def _without_remarks(row: Row, is_label: Callable[[str], bool]) -> Row:
    """Drop the words after the name of a row's class. After a number, a word may be the label itself."""
    places = [place for place, word in enumerate(row.words) if is_label(word) and not word.isdecimal()]
    return row._replace(words=row.words[: places[-1] + 1]) if places else row


READERS: dict[str, Callable[..., Labels]] = {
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
