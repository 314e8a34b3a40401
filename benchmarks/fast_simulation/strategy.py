"""Runs the package's algorithms on one flat vector per worker, inside the recipes' Trainer."""

from collections.abc import Callable
from typing import Any

import lightning as L
import torch
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer

from benchmarks.fast_simulation.checks import require
from benchmarks.fast_simulation.cnn import CnnGradients
from benchmarks.fast_simulation.compiled_cnn import CompiledCnnGradients
from lightning_slowmo import Algorithm, AllReduce, Gossip, LocalSGD, SimulatedStrategy, SlowMo, Workers, together
from lightning_slowmo.runtime.base import Runtime
from recipes.images import ImageClassifier
from recipes.training.callbacks import NativeConvolutions, Progress

FIXED_OPTIONS = {"precision": "32-true", "accumulate_grad_batches": 1, "gradient_clip_val": None}


def trainer(strategy: SimulatedStrategy, callbacks: list[L.Callback], **options: Any) -> L.Trainer:
    """Return a recipe's Trainer on the CPU, with :class:`FlatWorkers` in place of its simulated strategy.

    Raises:
        ValueError: if the algorithm or an option of the Trainer would give other results here.
    """
    require(isinstance(strategy, SimulatedStrategy), "simulated workers")
    require(_is_exact_averaging(strategy.algorithm), "AllReduce, LocalSGD, Gossip or SlowMo, uncompressed and whole")
    for name, value in FIXED_OPTIONS.items():
        require(options[name] == value, f"trainer.{name}={value}")
    kept = [each for each in callbacks if not isinstance(each, NativeConvolutions)]
    kept = [_Progress() if isinstance(each, Progress) else each for each in kept]
    options["accelerator"] = "cpu"
    return L.Trainer(strategy=FlatWorkers(strategy.algorithm, strategy.num_workers), callbacks=kept, **options)


def compiled_trainer(**options: Any) -> L.Trainer:
    """Return :func:`trainer`'s result, with the gradients of CIFAR-10's network from C++."""
    fast = trainer(**options)
    fast.strategy.compiles_cnn = True
    return fast


def _is_exact_averaging(algorithm: Algorithm) -> bool:
    """Return whether an algorithm treats a flat vector as it treats the separate parameters."""
    if isinstance(algorithm, SlowMo):
        return algorithm.compressor is None and algorithm.fragments == 1 and _is_exact_averaging(algorithm.base)
    return isinstance(algorithm, Gossip) or algorithm in (AllReduce(), LocalSGD(getattr(algorithm, "sync_every", 1)))


class FlatWorkers(SingleDeviceStrategy):
    """Trains the workers beside the module, which holds their average during validation and after training.

    The module's optimizer has no gradients. It only provides the settings and the scheduled learning rate.
    """

    def __init__(self, algorithm: Algorithm, workers: int) -> None:
        super().__init__("cpu")
        self.algorithm, self.workers = algorithm, Workers.simulated(workers)
        self.compiles_cnn = False

    def setup(self, trainer: L.Trainer) -> None:
        if trainer.state.fn != "fit":
            super().setup(trainer)
            return
        module = self.lightning_module
        if self.compiles_cnn:
            self._gradients_at = CompiledCnnGradients(module, len(self.workers))
        elif isinstance(module, ImageClassifier):
            self._gradients_at = CnnGradients(module, len(self.workers))
        else:
            from benchmarks.fast_simulation.transformer import TransformerGradients  # imports fairseq

            self._gradients_at = TransformerGradients(module, len(self.workers))
        super().setup(trainer)  # builds the schedule, which needs the length of the loader
        (template,) = self.optimizers
        require(isinstance(template, (SGD, Adam)) and len(template.param_groups) == 1, "SGD or Adam with one group")
        require(trainer.ckpt_path is None, "a new run, without a checkpoint")
        self._weights = torch.cat([p.detach().flatten() for p in module.parameters()]).repeat(len(self.workers), 1)
        self._gradients = torch.zeros_like(self._weights)
        self._runtimes = []
        for own, row, gradient in zip(self.workers, self._weights, self._gradients, strict=True):
            vector = nn.Parameter(row)
            vector.grad = gradient
            optimizer = type(template)([template.param_groups[0] | {"params": [vector]}], fused=True)
            self._runtimes.append(self.algorithm.bind(optimizer, own))
        self._on_each(lambda runtime: runtime.start())

    def process_dataloader(self, dataloader: Any) -> Any:
        return self._gradients_at.loader(dataloader) if self.lightning_module.trainer.training else dataloader

    def batch_to_device(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if self.compiles_cnn and self.lightning_module.trainer.training:
            return batch  # indices, which the data module cannot augment
        return super().batch_to_device(batch, *args, **kwargs)

    def training_step(self, batch: Any, *_: Any) -> Tensor:
        for runtime in self._runtimes:
            runtime.apply_outer_step()  # as under the Trainer, a validation comes before it
        return self._gradients_at(self._weights, self._gradients, batch)

    def backward(self, closure_loss: Tensor, *_: Any, **__: Any) -> Tensor:
        return closure_loss

    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], *_: Any, **__: Any) -> None:
        def step(runtime: Runtime) -> None:
            runtime.optimizer.param_groups[0]["lr"] = optimizer.param_groups[0]["lr"]
            runtime.after_backward()
            runtime.optimizer.step()
            runtime.after_step()
            if runtime.due():
                runtime.rates = runtime.local_rates()
                runtime.sync()
                runtime.after_sync()

        optimizer.step(closure)
        self._on_each(step)

    def on_validation_start(self) -> None:
        self._load_average()

    def on_train_end(self) -> None:
        self._load_average()

    @torch.no_grad()
    def _on_each(self, function: Callable[[Runtime], None]) -> None:
        together(self._runtimes, function)

    @torch.no_grad()
    def _load_average(self) -> None:
        def average(runtime: Runtime) -> None:
            with runtime.workers.overhead():
                runtime.mean()

        parameters, local = list(self.lightning_module.parameters()), self._weights.clone()
        self._on_each(average)
        for p, values in zip(parameters, self._weights[0].split([p.numel() for p in parameters]), strict=True):
            p.copy_(values.view(p.shape))
        self._weights.copy_(local)


class _Progress(Progress):
    """Reads the number of workers and their bytes from :class:`FlatWorkers`."""

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        self.workers = len(trainer.strategy.workers)

    def payload(self, trainer: L.Trainer) -> float:
        return trainer.strategy.workers[0].payload / 1e6

    def megabytes(self, trainer: L.Trainer) -> float:
        return trainer.strategy.workers[0].sent / 1e6
