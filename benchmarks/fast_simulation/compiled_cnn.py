"""The gradients of ``strided_cnn`` from C++, which is several times as fast as torch for batches of 128 images."""

import ctypes
import platform
import shutil
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

from benchmarks.fast_simulation.checks import require
from benchmarks.fast_simulation.cnn import joined_sampler
from recipes.images import ImageClassifier
from recipes.images.data import InMemoryImages
from recipes.images.networks import strided_cnn

SOURCE = Path(__file__).with_name("strided_cnn.cpp")


class CompiledCnnGradients:
    """Crops and flips each worker's images, and computes its loss and gradient as ``CnnGradients`` does."""

    def __init__(self, module: ImageClassifier, workers: int) -> None:
        data = module.trainer.datamodule
        with torch.device("meta"):
            require(repr(module.network) == repr(strided_cnn()), "model=strided_cnn with its own widths and 10 classes")
        require(module.loss.label_smoothing == 0, "model.label_smoothing=0")
        require(isinstance(data, InMemoryImages) and data.images["train_images"].shape[1:] == (3, 32, 32), "CIFAR-10")
        require(int(data.images["train_labels"].max()) < 10, "at most 10 classes")
        require(data.batch_size % 16 == 0, "a multiple of 16 as data.batch_size")
        self.data, self.workers = data, workers
        self.norms = [layer for layer in module.network if isinstance(layer, nn.BatchNorm2d)]
        self.statistics = torch.empty(workers, 2 * sum(norm.num_features for norm in self.norms))
        padded = F.pad(data.images["train_images"], [data.crop] * 4, mode="reflect")
        self.pixels = torch.stack([padded, padded.flip(-1)], 1).contiguous()  # a crop is then a window of these
        real = {torch.float32: "float", torch.float64: "double"}[torch.get_default_dtype()]
        self.write_gradient = _compiled(real, data.batch_size, padded.shape[-1])

    def loader(self, loader: DataLoader) -> DataLoader:
        """Return a loader of the indices of all workers' images."""
        return DataLoader(torch.arange(len(self.pixels)), batch_size=None, sampler=joined_sampler(loader, self.workers))

    def __call__(self, weights: Tensor, gradients: Tensor, indices: Tensor) -> Tensor:
        """Write the gradients at ``weights``, both with a row per worker, and return the mean loss."""
        starts = self._starts(indices).view(self.workers, -1)
        labels = self.data.images["train_labels"][indices].long().view(self.workers, -1)
        mean, deviation = (
            each.expand(3, 1, 1).contiguous() for each in (self.data.normalize.mean, self.data.normalize.std)
        )
        loss = 0.0
        for own in range(self.workers):
            results = gradients[own], self.statistics[own]
            tensors = weights[own], *results, self.pixels, starts[own], labels[own], mean, deviation
            loss += self.write_gradient(*(tensor.data_ptr() for tensor in tensors))
        running = [(norm, buffer) for norm in self.norms for buffer in (norm.running_mean, norm.running_var)]
        measured = self.statistics.mean(0).split([len(buffer) for _, buffer in running])
        for (norm, buffer), values in zip(running, measured, strict=True):
            buffer.lerp_(values, norm.momentum)
        return torch.tensor(loss / self.workers)

    def _starts(self, indices: Tensor) -> Tensor:
        """Draw the crops as the data module does, and return the offset of each one's first pixel in ``pixels``."""
        places = 2 * self.data.crop + 1
        choices = self.data.augment._choices(len(indices))
        top, mirrored, left = choices // (2 * places), choices // places % 2, choices % places
        left = torch.where(mirrored == 1, places - 1 - left, left)
        per_image, per_view, _, per_row, _ = self.pixels.stride()
        return indices * per_image + mirrored * per_view + top * per_row + left


@cache
def _compiled(real: str, images: int, padded: int) -> Callable[..., float]:
    """Compile ``strided_cnn.cpp`` for this machine, and return its function."""
    require(shutil.which("c++") is not None, "a C++ compiler as the command c++")
    flags = ["-std=c++17", "-O3", "-ffp-contract=fast", "-fno-strict-aliasing", "-Wno-psabi"]
    if platform.machine() == "x86_64":
        flags += ["-march=native", "-mprefer-vector-width=512"]
    with TemporaryDirectory() as folder:
        library = f"{folder}/strided_cnn.so"
        sizes = f"-DREAL={real}", f"-DIMAGES={images}", f"-DPADDED={padded}"
        subprocess.run(["c++", *flags, *sizes, "-shared", "-fPIC", "-o", library, SOURCE], check=True, timeout=300)
        function = ctypes.CDLL(library).write_gradient
    function.argtypes, function.restype = [ctypes.c_void_p] * 8, ctypes.c_double
    return function
