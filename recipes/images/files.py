"""Read image data sets from disk: class folders, archives of them, and CIFAR-10's own files.

A data set that is read into memory is cached as one file of tensors, which all workers of a machine memory-map.
"""

import pickle
import tarfile
import tempfile
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import NamedTuple

import torch
from lightning.fabric.utilities.rank_zero import rank_zero_warn
from torch import Tensor
from torchvision.transforms.v2.functional import pil_to_tensor
from tqdm import tqdm

from recipes.images.decoding import load, to_rgb, white_level
from recipes.storage.archives import files_in, listed, names_in, reading_archive
from recipes.storage.cache import atomic_write, cache_file, warn_unwritable
from recipes.storage.sources import GET_CIFAR10_JPEG

FORMAT = 4
"""Version of the cached tensors; raising it invalidates older cache files."""

SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation"), "val"),
    **dict.fromkeys(("test", "testing"), "test"),
}
"""The split of each folder name, in order of preference. Case is ignored."""

SUFFIXES = {".avif", ".bmp", ".gif", ".jfif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp"}

Images = dict[str, Tensor]
"""``<split>_images``, uint8 [N, channels, height, width], and ``<split>_labels``, for ``train``, ``test`` and
optionally ``val``."""

BATCHES, ARCHIVE = "cifar-10-batches-py", "cifar-10-python.tar.gz"
"""The folder from which torchvision reads CIFAR-10, and the archive that contains it."""

GET_CIFAR10 = (
    f"{GET_CIFAR10_JPEG}, for data.root=data/cifar10-jpeg. The papers use the original: with data.download=true "
    f"torchvision fetches https://www.cs.toronto.edu/~kriz/{ARCHIVE} (170 MB) into data.root. Or set data.root= to a "
    f"folder with that archive or its {BATCHES}/, or to a folder, tar or zip of train/<class>/ and test/<class>/."
)

TINY_IMAGENET = (
    "The evaluation images are all in one folder, images/, as in Tiny-ImageNet, where val_annotations.txt lists their "
    "classes. In the folder of that file, `while read -r name label _; do mkdir -p $label; mv images/$name $label; "
    "done < val_annotations.txt; rmdir images` sorts them. With that file, data=imagenet reads them as they are."
)


class Found(NamedTuple):
    """An image file: the lower-case name of its split folder, its class, and its path."""

    split: str
    label: str
    name: str


def images_among[Content](
    files: Iterable[tuple[str, Content]], names: Iterable[str], union: bool = False
) -> Iterator[tuple[Found, Content]]:
    """Yield the files that :func:`images_by_class` selects.

    Args:
        files: pairs of a file's path and any value, which is passed through.
        names: the paths of all files.
        union: whether a split may consist of several folders.
    """
    places = {name: place for place, images in images_by_class(names, union).items() for name in images}
    for name, content in files:
        if name in places:
            yield Found(*places[name], name), content


def images_by_class(names: Iterable[str], union: bool = False) -> dict[tuple[str, str], list[str]]:
    """Select the images in or below ``<split>/<class>/``, at any depth of the tree.

    A class may be named like a split: the split folders are the first that have another split as a sibling. Hidden
    files and ``__MACOSX`` are skipped silently; other files in split folders are skipped with a warning. Paths are
    parsed once per folder, because ImageNet has 1.3 million files.

    Args:
        names: the paths of all files.
        union: whether a split may consist of several folders, such as ``site_a/train`` and ``site_b/train``.

    Returns:
        The images' paths, by the lower-case name of their split folder and their class.

    Raises:
        ValueError: if a split has several folders without ``union``.
    """
    folders: dict[str, list[str]] = defaultdict(list)
    for name in names:
        folder, _, file = name.rpartition("/")
        if file[:1] != ".":
            folders[folder].append(name)
    siblings: dict[tuple[str, ...], set[str]] = defaultdict(set)
    for parts in map(_parts, folders):
        for depth, part in enumerate(parts[:-1]):
            if part.lower() in SPLITS:
                siblings[parts[:depth]].add(SPLITS[part.lower()])
    found: dict[tuple[str, str], list[str]] = {}
    parents: dict[str, set[PurePath]] = defaultdict(set)
    not_images, unlabelled, suffixes = [], [], tuple(SUFFIXES)
    for folder, files in folders.items():
        parts = _parts(folder)
        depths = [depth for depth, part in enumerate(parts) if part.lower() in SPLITS]
        if not depths:
            continue
        depth = next((depth for depth in depths if len(siblings[parts[:depth]]) > 1), depths[0])
        if "__MACOSX" in parts or any(part.startswith(".") for part in parts[depth:]):
            continue
        images = [name for name in files if name.lower().endswith(suffixes)]
        if depth == len(parts) - 1:
            unlabelled += images
            continue
        if len(images) < len(files):
            not_images += sorted(set(files).difference(images))
        if images:
            parents[SPLITS[parts[depth].lower()]].add(PurePath(*parts[:depth]))
            found.setdefault((parts[depth].lower(), parts[depth + 1]), []).extend(images)
    for skipped, kind in ((not_images, "files that are not images"), (unlabelled, "images without a class folder")):
        if skipped:
            rank_zero_warn(f"Skipping {len(skipped)} {kind}: {', '.join(skipped[:5])}")
    if not union:
        _check_one_data_set(parents)
    return found


def _check_one_data_set(parents: Mapping[str, Collection[PurePath]]) -> None:
    """Refuse a split in several places, and warn if the splits are not siblings, given the folders above each."""
    every = {parent for of_split in parents.values() for parent in of_split}
    places = some([f"{parent}/" for parent in sorted(every)])
    if repeated := [split for split in parents if len(parents[split]) > 1]:
        raise ValueError(
            f"data.root has more than one {repeated[0]} split, in {places}. If these are folds or copies, their union "
            "would repeat images or test on training images, so set data.root= to one of them. If they are parts of "
            "one data set, set data.union=true."
        )
    if len(every) > 1:
        rank_zero_warn(f"The splits are in different folders, {places}. Check that they belong to one data set.")


def _parts(folder: str) -> tuple[str, ...]:
    return PurePath(unicodedata.normalize("NFC", folder)).parts  # macOS decomposes accents


def assign_splits(root: Path, classes: Mapping[str, Collection[str]]) -> dict[str, str]:
    """Choose the folder of each split, and warn about folders that are not used.

    A test folder without any training class, such as ``test/unknown/``, is unlabelled and yields to a validation
    folder.

    Args:
        root: the data set, for messages.
        classes: the class names in each split folder.

    Returns:
        The folder name of each of ``train``, ``val`` and ``test`` that exists.
    """
    chosen: dict[str, str] = {}
    for folder in (folder for folder in SPLITS if folder in classes):
        split = SPLITS[folder]
        if split in chosen:
            rank_zero_warn(f"{root}: {folder}/ is ignored, because {chosen[split]}/ is the {split} split.")
        elif split == "test" and len(chosen) == 2 and set(classes[folder]).isdisjoint(classes[chosen["train"]]):
            rank_zero_warn(
                f"{root}: {folder}/ has none of the training classes and is ignored; {chosen['val']}/ is the test set."
            )
        else:
            chosen[split] = folder
    return chosen


def cached(source: Path, cache: Path, read: Callable[[], Images], settings: str = "") -> Images:
    """Return the result of ``read``, from the cache if possible.

    Args:
        source: the file or folder that ``read`` reads. Changing, adding or removing a file invalidates the cache.
        cache: the cache folder, which is created if needed.
        read: the function that is called on a cache miss.
        settings: everything besides the source that determines the result.

    Returns:
        Memory-mapped tensors, which processes share; if the cache is not writable, private ones, with a warning.
    """
    file = cache_file(cache, source, f"{FORMAT}{settings}", ".pt", listed(source) if source.is_dir() else [""])
    with suppress(OSError, RuntimeError, pickle.UnpicklingError):  # missing, or truncated by a copy
        return torch.load(file, mmap=True, weights_only=True)
    images = read()
    try:
        with atomic_write(file) as out:
            torch.save(images, out)
    except (OSError, RuntimeError) as error:  # torch reports a full disk as a RuntimeError
        warn_unwritable(cache, error)
        return images
    return torch.load(file, mmap=True, weights_only=True)


def source_of_cifar10(root: Path) -> Path:
    """Return torchvision's folder or archive if ``root`` contains one, else ``root`` itself."""
    return next((path for path in (root / BATCHES, root / ARCHIVE) if path.exists()), root)


def has_jpeg_files(source: Path) -> bool:
    """Return whether a folder or an archive holds JPEG files, judging by its first image in a split."""
    if source.name in (BATCHES, ARCHIVE):
        return False
    for name, _ in files_in(source):
        path = PurePath(name.lower())
        if path.suffix in SUFFIXES and not SPLITS.keys().isdisjoint(path.parts):
            return path.suffix in (".jfif", ".jpeg", ".jpg")
    return False


def read_cifar10(root: Path, union: bool = False) -> Images:
    """Read CIFAR-10 from torchvision's files, from their archive, or from an image tree, see :func:`read_tree`.

    Raises:
        FileNotFoundError: if none exists; the message says how to get the data.
        ValueError: if the files are damaged.
    """
    source = source_of_cifar10(root)
    if source.name == BATCHES:
        return read_batches(source.parent)
    if source.name == ARCHIVE:
        with tempfile.TemporaryDirectory() as folder, reading_archive(source), tarfile.open(source) as archive:
            archive.extractall(folder, filter="data")
            return read_batches(Path(folder))
    if source.exists():
        return read_tree(source, GET_CIFAR10, union)
    raise FileNotFoundError(f"There is no {root}. {GET_CIFAR10}")


def read_batches(root: Path) -> Images:
    """Read the pickled batches that torchvision downloads, verifying their checksums."""
    from torchvision.datasets import CIFAR10

    images = {}
    for split in ("train", "test"):
        try:
            data = CIFAR10(str(root), train=split == "train")
        except RuntimeError:  # torchvision's message does not give the cause
            raise ValueError(f"{BATCHES} is incomplete or damaged: its checksums differ. {GET_CIFAR10}") from None
        images[f"{split}_images"] = torch.from_numpy(data.data).permute(0, 3, 1, 2).contiguous()
        images[f"{split}_labels"] = torch.tensor(data.targets)
    return images


def read_tree(root: Path, advice: str = "", union: bool = False) -> Images:
    """Read all images of a tree ``<split>/<class>/<image>``, ordered by class and path.

    Args:
        root: a folder or archive with a training split, and a validation split, a test split or both. A single
            evaluation split is returned as ``test``.
        advice: a sentence that is appended to the error if a split is missing.
        union: whether a split may consist of several folders.

    Raises:
        FileNotFoundError: if the training split or both evaluation splits are missing.
        ValueError: if the images differ in size, an image is damaged or would be clipped, a class has no training
            images, or a split has several folders without ``union``.
    """
    found: dict[str, list[Found]] = {}
    files = tqdm(files_in(root), desc=f"reading {root.name}", unit=" images", mininterval=1)
    images = {image: load(f"{root}/{image.name}", file) for image, file in images_among(files, names_in(root), union)}
    for image in sorted(images):
        found.setdefault(image.split, []).append(image)
    folders = assign_splits(root, {folder: {image.label for image in found[folder]} for folder in found})
    if "train" not in folders or len(folders) < 2:
        raise FileNotFoundError(
            f"{root} has no images in train/<class>/ and test/<class>/ (or val/<class>/). {advice}".strip()
        )
    if "test" not in folders:
        folders["test"] = folders.pop("val")
    used = sorted(image for folder in folders.values() for image in found[folder])
    if other := next((image for image in used if images[image].size != images[used[0]].size), None):
        sizes = [f"{each.name} has {images[each].width} x {images[each].height}" for each in (used[0], other)]
        raise ValueError(f"{root}: images must all be of one size, but {' and '.join(sizes)} pixels.")
    white, tensors = white_level(images[image] for image in used), {}
    labels = {split: [image.label for image in found[folder]] for split, folder in folders.items()}
    for split, folder in folders.items():
        tensors[f"{split}_labels"] = torch.tensor(numbered(labels[split], labels["train"], f"{root}/{folder}"))
        rgb = (to_rgb(f"{root}/{image.name}", images.pop(image), white) for image in found[folder])
        tensors[f"{split}_images"] = torch.stack([pil_to_tensor(image) for image in rgb])
    return tensors


def numbered(labels: Sequence[str], of_training: Sequence[str], folder: str = "The split") -> list[int]:
    """Map class names to their indices among the sorted training classes.

    Args:
        labels: the class names to map.
        of_training: the class names of the training images.
        folder: the folder of ``labels``, for messages.

    Raises:
        ValueError: if a class has no training images.
    """
    numbers = {label: number for number, label in enumerate(sorted(set(of_training)))}
    unknown = {label for label in labels if label not in numbers}
    if unknown == {"images"}:
        raise ValueError(f"{folder}: {TINY_IMAGENET}")
    if unknown:
        raise ValueError(
            f"{folder} has classes without training images: {some(sorted(unknown))}. If the training split is "
            "incomplete, copy or extract it again; otherwise rename or remove these classes."
        )
    return [numbers[label] for label in labels]


def some(names: Sequence[str], shown: int = 5) -> str:
    """List the first few names, and count the others."""
    return ", ".join(names[:shown]) + (f" and {len(names) - shown:,} more" if len(names) > shown else "")
