"""Small data in the formats of the real: CIFAR-10's own files, trees of JPEG files, and tars of such trees."""

import pickle
import struct
import tarfile
import tempfile
from pathlib import Path

import numpy as np
from PIL import Image

CLASSES = ("airplane", "automobile", "bird", "cat")

TINY_TRANSFORMER = (
    "model.architecture=transformer_tiny",
    "+model.generation.max_len_b=6",
    "schedule.warmup_steps=5",
    "data.num_workers=0",
)
"""Overrides that shrink the WMT'16 experiments for the data of :func:`write_sentences`."""


def write_cifar10(root: Path, per_batch: int = 20, test: int = 10) -> dict[str, np.ndarray]:
    """The files that torchvision unpacks, with random pixels. Returns images by split, [N, 3, 32, 32]."""
    folder = root / "cifar-10-batches-py"
    folder.mkdir(parents=True)
    draw = np.random.default_rng(0)
    made = {}
    for name, size in [*((f"data_batch_{i}", per_batch) for i in range(1, 6)), ("test_batch", test)]:
        pixels = draw.integers(256, size=(size, 3 * 32 * 32), dtype=np.uint8)
        with (folder / name).open("wb") as file:
            pickle.dump({"data": pixels, "labels": [i % 10 for i in range(size)]}, file)
        made[name] = pixels.reshape(size, 3, 32, 32)
    with (folder / "batches.meta").open("wb") as file:
        pickle.dump({"label_names": [str(i) for i in range(10)]}, file)
    return {"test": made.pop("test_batch"), "train": np.concatenate(list(made.values()))}


def write_tree(root: Path, train: int = 16, held_out: int = 4, size: int = 32, split: str = "test") -> None:
    """JPEG files in ``train/<class>/`` and ``<split>/<class>/``: so many of each class, each of its own shade."""
    draw = np.random.default_rng(0)
    for folder, count in (("train", train), (split, held_out)):
        for i, name in enumerate(CLASSES):
            (root / folder / name).mkdir(parents=True)
            for k in range(count):
                pixels = np.clip(60 * i + 30 + draw.normal(0, 20, (size, size, 3)), 0, 255).astype(np.uint8)
                Image.fromarray(pixels).save(root / folder / name / f"{k:04}.jpg")


def write_tar(tree: Path, path: Path) -> None:
    """Pack a tree; the suffix says how it is compressed."""
    with tarfile.open(path, f"w:{path.suffix[1:]}" if path.suffix != ".tar" else "w") as archive:
        archive.add(tree, arcname=tree.name)


def write_mnist(root: Path) -> None:
    """Write a few random images in MNIST's format, where torchvision looks for them."""
    raw, draw = root / "MNIST" / "raw", np.random.default_rng(0)
    raw.mkdir(parents=True)
    for split, count in (("train", 100), ("t10k", 20)):
        images, labels = draw.integers(256, size=(count, 28, 28)), draw.integers(10, size=count)
        for name, values in (("images-idx3", images), ("labels-idx1", labels)):
            header = struct.pack(f">{1 + values.ndim}i", 0x800 + values.ndim, *values.shape)
            (raw / f"{split}-{name}-ubyte").write_bytes(header + values.astype(np.uint8).tobytes())


def write_sentences(root: Path) -> None:
    """Binarize a small corpus whose translations reverse sequences of digits."""
    from recipes.translation.text import RawText

    draw = np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as text:
        for split, count in (("train", 160), ("valid", 16), ("test", 16)):
            digits = draw.integers(10, size=(count, 4))
            np.savetxt(f"{text}/{split}.en", digits, fmt="%d")
            np.savetxt(f"{text}/{split}.de", digits[:, ::-1], fmt="%d")
        RawText(merges=None).write(text, "en", "de", root.absolute())
