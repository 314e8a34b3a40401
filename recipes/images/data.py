"""Data modules for small images in memory (digits, MNIST, CIFAR-10) and for folders of image files (ImageNet)."""

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from os.path import basename
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import lightning as L
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset
from torchvision import datasets
from torchvision.transforms import v2

from recipes.configuration.fingerprint import Digest
from recipes.images import files
from recipes.images.batches import Batch, Batches, CropAndFlip, Normalize, TensorBatches, skewed
from recipes.images.crops import CentreCrop, RandomCrop, Standardize
from recipes.images.decoding import WHITE_16_BIT, decoded, load, white_level
from recipes.images.files import Images
from recipes.images.layouts import find_images
from recipes.images.small_images import DecodedBatches, RandomCrops, decode_all

FIELDS = ("images", "labels")

WHITE_LEVEL_SAMPLES = 64
"""Number of training images from which :class:`ImageNet` infers the white level of high-depth images."""


def held_out_of(count: int, held_out: float) -> tuple[Tensor, Tensor]:
    """Return the indices of the held-out samples and of the training samples. The split is the same for all seeds.

    Args:
        count: the total number of samples.
        held_out: the number of samples to hold out, or their fraction if below 1.

    Raises:
        ValueError: if no training sample would remain.
    """
    if not 0 <= held_out < count:
        raise ValueError(f"held_out must be at least 0 and less than the {count} images, got {held_out}.")
    order = torch.randperm(count, generator=torch.Generator().manual_seed(0))
    held, others = order.tensor_split([round(held_out * (count if held_out < 1 else 1))])
    return held, others


def batches_of(
    module: InMemoryImages | ImageNet,
    labels: Sequence[int] | Tensor,
    batch_size: int,
    training: bool,
    device: torch.device | None = None,
) -> Batches:
    """Return this process's batch sampler for samples with these labels."""
    trainer, shares = module.trainer, None
    assert trainer is not None
    if training and module.dirichlet is not None:
        simulated = getattr(trainer.strategy, "num_workers", 1)  # simulated workers in this process
        first = trainer.global_rank * simulated
        shares = skewed(labels, trainer.world_size * simulated, module.dirichlet, module.seed)
        shares = shares[first : first + simulated]
    places = trainer.global_rank, trainer.world_size
    return Batches(len(labels), batch_size, *places, training, module.seed, device, shares)


def _counted(classes: int, sizes: dict[str, int]) -> dict[str, int | str]:
    """Return the inventory of a data set with these numbers of images per split."""
    names = {"train": "training_images", "val": "validation_images", "test": "test_images"}
    return {"classes": classes, **{name: sizes[split] for split, name in names.items() if split in sizes}}


class InMemoryImages(L.LightningDataModule):
    """Small images in one uint8 tensor, which the workers of a machine share, or which is copied to the GPU.

    Without a validation split or held-out images, validation uses the test set, as in the papers.

    Args:
        batch_size: the number of images per worker and training step.
        test_batch_size: the number of images per worker and evaluation step.
        crop: the padding in pixels before a random crop of training images; 0 disables cropping.
        flip: whether training images are randomly flipped horizontally.
        mean: the mean of each channel, in [0, 1].
        std: the standard deviation of each channel.
        seed: the seed for shuffling and augmentation.
        held_out: the number of training images, or their fraction if below 1, that are held out as the validation set
            for hyperparameter tuning. They are the same for all seeds.
        dirichlet: the concentration of a non-IID partition of the training images, see
            :func:`~recipes.images.batches.skewed`: the smaller, the fewer classes per worker. None reshuffles all
            images across the workers in each epoch.
    """

    shards_itself = True

    def __init__(
        self,
        batch_size: int = 128,
        test_batch_size: int = 500,
        crop: int = 0,
        flip: bool = False,
        mean: Sequence[float] = (0.5,),
        std: Sequence[float] = (0.5,),
        seed: int = 0,
        held_out: float = 0,
        dirichlet: float | None = None,
    ) -> None:
        super().__init__()
        self.batch_size, self.test_batch_size = batch_size, test_batch_size
        self.crop, self.flip, self.seed, self.held_out, self.dirichlet = crop, flip, seed, held_out, dirichlet
        self.normalize = Normalize(mean, std)
        self.images: Images | None = None

    @abstractmethod
    def read(self) -> Images:
        """Return all splits."""

    def prepare_data(self) -> None:
        """Read the images once per machine, which fills the cache."""
        self.read()

    def setup(self, stage: str) -> None:
        """Load the images and seed this worker's augmentation."""
        assert self.trainer is not None
        images, device = self.images or self._split(self.read()), self.trainer.strategy.root_device
        self.images = {name: tensor.to(device) for name, tensor in images.items()} if device.type == "cuda" else images
        self.generator = torch.Generator().manual_seed(self.seed * 1_000_003 + self.trainer.global_rank)
        self.augment = CropAndFlip(self.crop, self.flip, self.generator)

    def _inventory(self) -> dict[str, int | str]:
        images = self.images or self._split(self.read())
        sizes = {split: len(images[f"{split}_labels"]) for split in ("train", "val", "test")}
        if not self.held_out and torch.equal(images["val_images"], images["test_images"]):
            del sizes["val"]
        return _counted(int(images["train_labels"].max()) + 1, sizes)

    def _add_content(self, digest: Digest) -> None:
        for name, tensor in sorted(self.read().items()):
            digest.add_text(name)
            digest.add_array(tensor.numpy())

    def _split(self, images: Images) -> Images:
        """Add the validation split."""
        val, train = held_out_of(len(images["train_labels"]), self.held_out)
        if not self.held_out:
            return {"val_images": images["test_images"], "val_labels": images["test_labels"]} | images
        parts = {"train": train, "val": val}
        return images | {f"{k}_{what}": images[f"train_{what}"][v] for k, v in parts.items() for what in FIELDS}

    def train_dataloader(self) -> DataLoader:
        """Return shuffled training batches."""
        return self._loader("train", self.batch_size, training=True)

    def val_dataloader(self) -> DataLoader:
        """Return batches of the held-out images, else of the validation split, else of the test set."""
        return self._loader("val", self.test_batch_size)

    def test_dataloader(self) -> DataLoader:
        """Return batches of the test set."""
        return self._loader("test", self.test_batch_size)

    def _loader(self, split: str, batch_size: int, training: bool = False) -> DataLoader:
        assert self.images is not None
        data = TensorBatches(self.images[f"{split}_images"], self.images[f"{split}_labels"])
        batches = batches_of(self, data.labels, batch_size, training, data.labels.device)
        return DataLoader(data, batch_size=None, sampler=batches)

    def on_after_batch_transfer(self, batch: Batch, dataloader_idx: int) -> Batch:
        """Augment training batches and normalize all batches, on the model's device."""
        assert self.trainer is not None
        images, labels = batch
        if self.trainer.training:
            images = self.augment(images)
        # Lightning has converted the batch to its precision before, when the images were still integers.
        return self.trainer.precision_plugin.convert_input(self.normalize(images)), labels


class Digits(InMemoryImages):
    """The 1,797 handwritten digits of 8 x 8 pixels that ship with scikit-learn; a fifth is the test set."""

    def read(self) -> Images:
        """Return all splits."""
        from sklearn.datasets import load_digits

        pixels, digits = load_digits(return_X_y=True)
        images = torch.from_numpy(pixels * 255 / 16).to(torch.uint8).view(-1, 1, 8, 8)
        labels = torch.from_numpy(digits).long()
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
        test, train = order.tensor_split([len(labels) // 5])
        return {
            "train_images": images[train],
            "train_labels": labels[train],
            "test_images": images[test],
            "test_labels": labels[test],
        }


class MNIST(InMemoryImages):
    """70,000 handwritten digits of 28 x 28 pixels: LeCun, Cortes and Burges, "The MNIST Database", 1998.

    The test also evaluates the training set, as a second dataloader.

    Args:
        root: the folder of torchvision's ``MNIST/raw``.
        download: whether torchvision may download the files (12 MB) into ``root`` if they are missing.
        batch_size: the training batch size per worker.
        test_batch_size: the evaluation batch size per worker.
        seed: the seed for shuffling.
        held_out: the number or fraction of training images that form the validation set.
        dirichlet: the concentration of a non-IID partition.
    """

    def __init__(
        self,
        root: str,
        download: bool = True,
        batch_size: int = 32,
        test_batch_size: int = 1000,
        seed: int = 0,
        held_out: float = 0,
        dirichlet: float | None = None,
    ) -> None:
        super().__init__(batch_size, test_batch_size, 0, False, (0.1307,), (0.3081,), seed, held_out, dirichlet)
        self.root, self.download = Path(root).expanduser(), download

    def prepare_data(self) -> None:
        """Download if allowed and needed. The files appear all at once, as parallel runs may do this together."""
        if self.download and not (self.root / "MNIST").exists():
            self.root.mkdir(parents=True, exist_ok=True)
            with TemporaryDirectory(dir=self.root) as partial:
                try:
                    datasets.MNIST(partial, download=True)
                except RuntimeError as error:
                    raise OSError(
                        f"MNIST (LeCun, Cortes and Burges) cannot be downloaded. Copy torchvision's MNIST/raw into "
                        f"{self.root} from a machine with internet access. {error}"
                    ) from None
                with suppress(OSError):  # another run was faster
                    Path(partial, "MNIST").rename(self.root / "MNIST")
        self.read()

    def read(self) -> Images:
        """Return all splits.

        Raises:
            FileNotFoundError: if the files are missing or damaged.
        """
        try:
            splits = {name: datasets.MNIST(str(self.root), train=name == "train") for name in ("train", "test")}
        except (RuntimeError, AssertionError, ValueError) as error:
            raise FileNotFoundError(
                f"{self.root / 'MNIST'} is missing or damaged: remove it and set data.download=true, or set data.root= "
                "to a folder with torchvision's MNIST/raw."
            ) from error
        images = {f"{name}_images": split.data[:, None] for name, split in splits.items()}
        return images | {f"{name}_labels": split.targets for name, split in splits.items()}

    def test_dataloader(self) -> Any:
        """Return the batches of the test set, and those of the training set."""
        return [super().test_dataloader(), self._loader("train", self.test_batch_size)]


class Cifar10(InMemoryImages):
    """60,000 photographs of 32 x 32 pixels in 10 classes: Krizhevsky, "Learning Multiple Layers of Features", 2009.

    The arguments from ``batch_size`` to ``dirichlet`` are described in :class:`InMemoryImages`.

    Args:
        root: the folder of torchvision's files, their archive, or a folder or archive with ``train/<class>/`` and
            ``test/<class>/``, ``val/<class>/`` or both.
        download: whether torchvision may download missing files into ``root``.
        cache: the folder for the decoded images.
        batch_size: the training batch size per worker.
        test_batch_size: the evaluation batch size per worker.
        crop: the padding before a random crop.
        flip: whether training images are randomly flipped.
        mean: the mean of each channel.
        std: the standard deviation of each channel.
        seed: the seed for shuffling and augmentation.
        held_out: the number or fraction of training images that form the validation set.
        dirichlet: the concentration of a non-IID partition.
        union: whether a split may consist of several folders below ``root``, which are then merged. Without it they are
            refused, since they may be copies or the folds of a cross-validation.
    """

    def __init__(
        self,
        root: str,
        download: bool = False,
        cache: str = "~/.cache/lightning-slowmo",
        batch_size: int = 128,
        test_batch_size: int = 500,
        crop: int = 4,
        flip: bool = True,
        mean: Sequence[float] = (0.4914, 0.4822, 0.4465),
        std: Sequence[float] = (0.2470, 0.2435, 0.2616),
        seed: int = 0,
        held_out: float = 0,
        dirichlet: float | None = None,
        union: bool = False,
    ) -> None:
        super().__init__(batch_size, test_batch_size, crop, flip, mean, std, seed, held_out, dirichlet)
        self.union = union
        self.root, self.download, self.cache = Path(root).expanduser(), download, Path(cache).expanduser()

    def prepare_data(self) -> None:
        """Download if allowed and needed, and fill the cache.

        Raises:
            FileNotFoundError: if the data is missing; the message says how to get it.
        """
        if self.download:
            with suppress(FileNotFoundError):  # root is missing or has no images
                if not (self.root / files.ARCHIVE).exists():  # an archive may be an interrupted download
                    self.read()
                    return
            from torchvision.datasets import CIFAR10

            CIFAR10(str(self.root), download=True)
        self.read()

    def read(self) -> Images:
        """Return all splits, from the cache if possible."""
        if not self.root.exists():
            return files.read_cifar10(self.root)  # raises an error that says how to get the data
        source = files.source_of_cifar10(self.root)
        return files.cached(source, self.cache, lambda: files.read_cifar10(self.root, self.union), str(self.union))

    def _inventory(self) -> dict[str, int | str]:
        is_lossy = self.root.exists() and files.has_jpeg_files(files.source_of_cifar10(self.root))
        return super()._inventory() | {"pixels": "JPEG-compressed" if is_lossy else "original"}


class ImageFiles(Dataset):
    """Pairs of an image path and a class index; images are decoded on access."""

    def __init__(
        self, rows: Sequence[tuple[str, int]], transform: Callable[[Any], Tensor], white: float = WHITE_16_BIT
    ) -> None:
        self.rows, self.transform, self.white = rows, transform, white

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self.rows)

    def __getitem__(self, number: int) -> tuple[Tensor, int]:
        path, label = self.rows[number]
        return self.transform(decoded(path, path, self.white)), label


class ImageNet(L.LightningDataModule):
    """Images of any size in ``<split>/<class>/`` or in the layouts of ImageNet's downloads, decoded on access.

    Args:
        root: the folder with ``train`` and with ``val``, ``test`` or both. A single evaluation split serves for both
            validation and test. Class indices come from ``train``. See :func:`recipes.images.layouts.find_images`.
        batch_size: the number of images per process and training step.
        test_batch_size: the number of images per process and evaluation step.
        size: the side in pixels of the random training crop and of the centre crop in evaluation.
        resize: the length in pixels of the shorter side before the centre crop.
        num_workers: the number of DataLoader workers per process.
        seed: the seed for shuffling.
        dirichlet: the concentration of a non-IID partition, see :class:`InMemoryImages`.
        held_out: the number or fraction of training images that form the validation set, see :class:`InMemoryImages`.
        cache: a folder for the decoded images, if all are small and of one size, as in Tiny ImageNet. Whole batches
            are then cropped at once, without DataLoader workers. None decodes each image on access.
        union: whether a split may consist of several folders below ``root``, which are then merged. Without it they are
            refused, since they may be copies or the folds of a cross-validation.

    Raises:
        FileNotFoundError: from :meth:`prepare_data`, if a split is missing; the message says how to get the data.
        ValueError: from :meth:`prepare_data`, if a class has no training images, an image has no label, or the images
            do not suit a ``cache``.
    """

    shards_itself = True
    MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)

    def __init__(
        self,
        root: str,
        batch_size: int = 32,
        test_batch_size: int = 64,
        size: int = 224,
        resize: int = 256,
        num_workers: int = 8,
        seed: int = 0,
        dirichlet: float | None = None,
        held_out: float = 0,
        cache: str | None = None,
        union: bool = False,
    ) -> None:
        super().__init__()
        self.union = union
        self.root, self.seed, self.dirichlet = Path(root).expanduser(), seed, dirichlet
        self.held_out, self._size, self._resize = held_out, size, resize
        self.cache = None if cache is None else Path(cache).expanduser()
        self.batch_size, self.test_batch_size, self.num_workers = batch_size, test_batch_size, num_workers
        self._found: dict[str, list[tuple[str, int]]] = {}
        self._images: Images = {}
        standardize = Standardize(self.MEAN, self.STD)
        self.train_transform = v2.Compose([RandomCrop(size), standardize])
        self.test_transform = v2.Compose([CentreCrop(size, resize), standardize])

    def prepare_data(self) -> None:
        """Fill the cache, or check the images. In a Trainer :meth:`setup` checks, as other ranks would wait here."""
        if self.cache is not None:
            self._decoded(self.cache)
        elif self.trainer is None:
            self.found()

    def setup(self, stage: str) -> None:
        """List the images."""
        self.found()

    def _decoded(self, cache: Path) -> Images:
        if not self._images:
            found = self.found()
            order = " ".join(basename(path) for rows in found.values() for path, _ in rows)
            self._images = files.cached(self.root, cache, lambda: decode_all(found, self._white), order)
        return self._images

    def found(self) -> dict[str, list[tuple[str, int]]]:
        """Return the paths and class indices of ``train`` and ``val``, and of ``test`` if that is a third split."""
        if not self._found:
            self._found = find_images(self.root, self.union)
        return self._found

    def _inventory(self) -> dict[str, int | str]:
        found = self.found()
        sizes = {split: len(rows) for split, rows in found.items()}
        if "test" not in sizes:
            sizes["test"] = sizes.pop("val")
        if self.held_out:
            sizes["val"], sizes["train"] = map(len, held_out_of(sizes["train"], self.held_out))
        return _counted(max(label for _, label in found["train"]) + 1, sizes)

    def _add_content(self, digest: Digest) -> None:
        for split, rows in sorted(self.found().items()):
            digest.add_text(split)
            digest.add_text("\n".join(f"{basename(path)} {label}" for path, label in rows))
            digest.add_files([path for path, _ in rows])

    @cached_property
    def _white(self) -> float:
        """The white level of high-depth images, from an evenly spaced sample that is the same on all ranks.

        Raises:
            ValueError: if it would clip an evaluation image, which training might otherwise meet only at its end.
        """
        found = self.found()
        sample = found["train"][:: math.ceil(len(found["train"]) / WHITE_LEVEL_SAMPLES)]
        white = white_level(load(path, path) for path, _ in sample)
        if white != WHITE_16_BIT:
            for path, _ in (*found["val"], *found.get("test", ())):
                decoded(path, path, white)
        return white

    def train_dataloader(self) -> DataLoader:
        """Return shuffled batches of random crops."""
        return self._loader("train", self.batch_size)

    def val_dataloader(self) -> DataLoader:
        """Return centre crops of the held-out images, else of the validation split."""
        return self._loader("held" if self.held_out else "val", self.test_batch_size)

    def test_dataloader(self) -> DataLoader:
        """Return centre crops of the test split, else of the validation split: ImageNet's test labels are private."""
        return self._loader("test" if "test" in self.found() else "val", self.test_batch_size)

    def _loader(self, split: str, batch_size: int) -> DataLoader:
        training, source = split == "train", "train" if split == "held" else split
        rows = self.found()[source]
        labels, chosen = torch.tensor([label for _, label in rows]), torch.arange(len(rows))
        if self.held_out and source == "train":
            held, others = held_out_of(len(rows), self.held_out)
            chosen = others.sort().values if training else held
        if self.cache is not None:
            images = self._decoded(self.cache)[f"{source}_images"]
            whole = DecodedBatches(images, labels, chosen, self._batch_transform(training))
            sampler = batches_of(self, labels[chosen], batch_size, training, chosen.device)
            return DataLoader(whole, batch_size=None, sampler=sampler, pin_memory=torch.cuda.is_available())
        transform = self.train_transform if training else self.test_transform
        data = ImageFiles([rows[number] for number in chosen.tolist()], transform, self._white)
        batches = batches_of(self, labels[chosen], batch_size, training)
        return DataLoader(
            data,
            batch_sampler=batches,
            num_workers=self.num_workers,
            persistent_workers=self.num_workers > 0,
            timeout=300 if self.num_workers else 0,
            pin_memory=torch.cuda.is_available(),
        )

    def _batch_transform(self, training: bool) -> v2.Compose:
        """Return this worker's transform of whole batches."""
        assert self.trainer is not None
        normalize = Normalize(self.MEAN, self.STD)
        if not training:
            return v2.Compose([CentreCrop(self._size, self._resize), normalize])
        crops = RandomCrops(self._size, self.seed * 1_000_003 + self.trainer.global_rank)
        self.generator = crops.generator  # checkpoints hold its state
        return v2.Compose([crops, normalize])
