"""Capture the forward and backward pass of a training step as one CUDA graph.

Small networks are launch-bound: the GPU runs their kernels faster than Python and autograd can launch them. Every step
launches the same kernels, so they are captured once and replayed.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

Objective = Callable[[Tensor, Tensor], Tensor]
"""A function from images and labels to a loss."""

DEVICE = "cuda"

WARM_UP = 3
"""Number of steps before the capture, for autotuning and compilation."""


class CapturedObjective:
    """An objective whose loss and gradients are computed by replaying a CUDA graph.

    The graph is recaptured when shapes or the set of trainable parameters change. Gradients are assigned without
    autograd, which would take the host longer than the replay, so gradient hooks such as DDP's are not called.

    Args:
        objective: the function to capture. It must run the same operations every time, without a host-device sync.
        module: the module whose parameters receive gradients and whose buffers the objective updates.
    """

    def __init__(self, objective: Objective, module: nn.Module) -> None:
        self._objective, self._module = objective, module
        self._capture: Capture | None = None
        self._made_for: Any = None

    def __call__(self, images: Tensor, labels: Tensor) -> Tensor:
        """Return the loss of a batch. Call :meth:`backward` instead of ``loss.backward()``.

        Raises:
            ValueError: if the batch is not on a GPU, or under float16 autocast, whose gradients underflow without loss
                scaling.
        """
        if images.device.type != DEVICE:
            raise ValueError(f"capture=True needs a GPU, and the batch is on {images.device}. Remove the option.")
        if torch.is_autocast_enabled(DEVICE) and torch.get_autocast_dtype(DEVICE) is torch.float16:
            raise ValueError("capture=True does not scale losses. Use precision='bf16-mixed' instead of '16-mixed'.")
        kinds = [(p.dtype, p.requires_grad) for p in self._module.parameters()]
        made_for = images.shape, images.dtype, labels.shape, kinds, torch.is_autocast_enabled(DEVICE)
        if self._capture is None or made_for != self._made_for:
            self._capture = None  # free the old graph's memory first
            self._capture = Capture(self._objective, images, labels, self._module)
            self._made_for = made_for
        return self._capture.replay(images, labels)

    def backward(self, share: float = 1.0) -> None:
        """Accumulate the gradients of the last batch into the parameters' ``grad``.

        Args:
            share: the factor for the gradients, below 1 with gradient accumulation.
        """
        assert self._capture is not None
        self._capture.hand_over(share)


class Capture:
    """One captured graph with its static input and output tensors.

    It keeps its own copies of parameters and buffers, because the module's tensors change address when simulated
    workers take turns.

    Args:
        objective: a function from images and labels to a loss.
        images: the images of an example batch.
        labels: the labels of an example batch.
        module: the module whose parameters receive gradients.
    """

    def __init__(self, objective: Objective, images: Tensor, labels: Tensor, module: nn.Module) -> None:
        self._images, self._labels = images.clone(), labels.clone()
        self._parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._buffers = list(module.buffers())
        self._live = [*module.parameters(), *self._buffers]
        self._copies = [tensor.detach().clone() for tensor in self._live]

        def gradients() -> tuple[Tensor, tuple[Tensor, ...]]:
            dtype, enabled = torch.get_autocast_dtype(DEVICE), torch.is_autocast_enabled(DEVICE)
            # Autocast's cached weight casts would be allocated in the graph's memory pool and outlive the graph.
            with torch.enable_grad(), torch.autocast(DEVICE, dtype=dtype, enabled=enabled, cache_enabled=False):
                loss = objective(self._images, self._labels)
            found = torch.autograd.grad(loss, self._parameters)
            return loss.detach(), tuple(map(_laid_out, found, self._parameters, strict=True))

        self._swap()
        side_stream, main_stream = torch.cuda.Stream(images.device), torch.cuda.current_stream(images.device)
        side_stream.wait_stream(main_stream)
        with torch.cuda.stream(side_stream):
            for _ in range(WARM_UP):
                gradients()
        main_stream.wait_stream(side_stream)
        self._graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self._graph, capture_error_mode="thread_local"):  # a loader's thread pins memory
            self._loss, self._gradients = gradients()
        self._swap()

    def _swap(self) -> None:
        """Swap the storage of the module's tensors with the static copies."""
        for live, copy in zip(self._live, self._copies, strict=True):
            live.data, copy.data = copy.data, live.data

    @torch.no_grad()
    def replay(self, images: Tensor, labels: Tensor) -> Tensor:
        """Compute the loss and gradients of a batch, and return the loss."""
        _copy([*self._copies, self._images, self._labels], [*self._live, images, labels])
        self._graph.replay()
        if self._buffers:
            _copy(self._buffers, self._copies[-len(self._buffers) :])
        return self._loss.clone()

    def hand_over(self, share: float) -> None:
        """Accumulate ``share`` times the gradients into the parameters' ``grad``."""
        for parameters, gradients in _by_dtype(self._parameters, self._gradients):
            earlier, sums = [], []
            for parameter, gradient in zip(parameters, torch._foreach_mul(gradients, share), strict=True):
                if parameter.grad is None:
                    parameter.grad = gradient
                else:
                    earlier.append(parameter.grad)
                    sums.append(gradient)
            if earlier:
                torch._foreach_add_(earlier, sums)


def _by_dtype(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
    """Group pairs of tensors by dtype: a foreach operation on mixed dtypes launches one kernel per tensor."""
    for dtype in dict.fromkeys(target.dtype for target in targets):
        indices = [index for index, target in enumerate(targets) if target.dtype == dtype]
        yield [targets[index] for index in indices], [sources[index] for index in indices]


def _copy(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    for group in _by_dtype(targets, sources):
        torch._foreach_copy_(*group)


def _laid_out(gradient: Tensor, parameter: Tensor) -> Tensor:
    """Return the gradient with its parameter's strides, as autograd does: fused optimizers require that."""
    return gradient if gradient.stride() == parameter.stride() else torch.empty_like(parameter).copy_(gradient)
