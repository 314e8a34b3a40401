"""Capture the forward and backward pass of a training step as one CUDA graph per worker.

Small networks are launch-bound: the GPU runs their kernels faster than Python and autograd can launch them. Every step
launches the same kernels, so they are captured once and replayed. Such kernels also leave much of a large GPU idle, so
the graphs of simulated workers replay side by side, on several streams.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from lightning_slowmo.communication.buckets import preserving

Objective = Callable[[Tensor, Tensor], Tensor]
"""A function from images and labels to a loss."""

DEVICE = "cuda"

WARM_UP = 3
"""Number of passes before a stream's first capture, for autotuning and compilation."""

MOST_STREAMS = 8
"""The number of graphs that may replay at once."""

MEMORY_SHARE = 1 / 8
"""The share of a GPU's memory up to which further streams are added. Each keeps the activations of one pass."""


class Turn(NamedTuple):
    """Who calls a :class:`CapturedObjective`.

    Attributes:
        worker: the index of the simulated worker whose tensors the module holds.
        is_independent: whether this worker's weights and batch were final when worker 0 called. Its graph then waits
            for nothing that was launched since, such as the graphs and steps of the previous workers.
        batches: the number of batches whose gradients are accumulated, each divided by this number. With 1, the
            parameters borrow the graph's own gradients until the worker's next call.
    """

    worker: int = 0
    is_independent: bool = False
    batches: int = 1


@dataclass
class Lane:
    """A stream, and the memory pool of the graphs that replay on it, one after another."""

    stream: Any
    pool: Any = None


class CapturedObjective:
    """An objective whose loss and gradients are computed by replaying a CUDA graph.

    A graph works on the memory that the module's tensors have when it is captured, so each simulated worker has its
    own. It is recaptured when that memory, the shapes or the set of trainable parameters change. Gradients are assigned
    without autograd, which would take the host longer than the replay, so gradient hooks such as DDP's are not called.

    Args:
        objective: the function to capture. It must run the same operations every time, without a host-device sync.
        module: the module whose parameters receive gradients and whose buffers the objective updates.
        turn: returns who is calling.
    """

    def __init__(self, objective: Objective, module: nn.Module, turn: Callable[[], Turn] = Turn) -> None:
        self._objective, self._module, self._turn = objective, module, turn
        self.release()

    def release(self) -> None:
        """Free the graphs and their memory."""
        self._captures: dict[int, Capture] = {}
        self._lanes: dict[int, Lane] = {}
        self._streams = 1
        self._tensors: list[Tensor] = []
        self._made_for: Any = None
        self._ready: Any = None  # an event that follows the last write to the inputs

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
        worker, is_independent, _ = self._turn()
        if worker == 0:
            self._release_if_changed(images, labels)
        places = [*map(Tensor.data_ptr, self._tensors)], images.shape, labels.shape
        is_new = worker not in self._captures or self._captures[worker].places != places
        if is_new:
            self._captures[worker] = self._capture(worker, images, labels)
            self._captures[worker].places = places
        if is_new or worker == 0 or not is_independent:
            self._ready = torch.cuda.current_stream(images.device).record_event()
        return self._captures[worker].replay(images, labels, self._ready)

    def backward(self) -> None:
        """Accumulate the gradients of this worker's last batch into the parameters' ``grad``."""
        turn = self._turn()
        self._captures[turn.worker].hand_over(turn.batches)

    def _release_if_changed(self, images: Tensor, labels: Tensor) -> None:
        """Free all graphs if the passes have changed in a way that holds for all workers."""
        tensors = [*self._module.parameters(), *self._module.buffers()]
        kinds = [(id(t), t.dtype, t.requires_grad) for t in tensors]
        made_for = images.shape, images.dtype, labels.shape, kinds, torch.is_autocast_enabled(DEVICE)
        if made_for != self._made_for:
            self.release()
            self._tensors, self._made_for = tensors, made_for

    def _capture(self, worker: int, images: Tensor, labels: Tensor) -> Capture:
        """Capture a worker's passes. The first capture decides on the number of streams."""
        index = worker % self._streams
        if index not in self._lanes:
            self._lanes[index] = Lane(torch.cuda.Stream(images.device))
        random = torch.cuda.get_rng_state(images.device)
        capture = Capture(self._objective, images, labels, self._module, self._lanes[index])
        # Graphs that draw random numbers, as for dropout, read the generator's position from the same memory.
        if not self._captures and torch.equal(random, torch.cuda.get_rng_state(images.device)):
            memory = MEMORY_SHARE * torch.cuda.get_device_properties(images.device).total_memory
            self._streams = max(1, min(MOST_STREAMS, int(memory / max(1, capture.nbytes))))
        return capture


class Capture:
    """One worker's graph, with its static inputs and outputs. These lie outside the pool that other graphs overwrite.

    Args:
        objective: a function from images and labels to a loss.
        images: the images of an example batch.
        labels: the labels of an example batch.
        module: the module whose parameters receive gradients.
        lane: where the graph is captured and replayed.

    Attributes:
        nbytes: the memory that the capture has added to the pool.
        places: the addresses and shapes for which it was captured.
    """

    places: Any = None

    def __init__(self, objective: Objective, images: Tensor, labels: Tensor, module: nn.Module, lane: Lane) -> None:
        self._objective, self._stream = objective, lane.stream
        self._images, self._labels = images.clone(), labels.clone()
        self._parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._gradients = [*map(torch.empty_like, self._parameters)]  # fused optimizers need the parameters' strides
        self._loss = torch.empty((), dtype=torch.promote_types(images.dtype, torch.float32), device=images.device)
        self._is_lent = False
        if lane.pool is None:
            with preserving(module.buffers()):
                self._warm_up()
        self._graph = torch.cuda.CUDAGraph()
        # The mode allows a loader's thread to pin memory.
        with torch.cuda.graph(self._graph, lane.pool, lane.stream, capture_error_mode="thread_local"):
            before = torch.cuda.memory_reserved(images.device)
            self._run_passes()
        self.nbytes = torch.cuda.memory_reserved(images.device) - before
        lane.pool = self._graph.pool()

    def _warm_up(self) -> None:
        main_stream = torch.cuda.current_stream(self._images.device)
        self._stream.wait_stream(main_stream)
        with torch.cuda.stream(self._stream):
            for _ in range(WARM_UP):
                self._run_passes()
        main_stream.wait_stream(self._stream)

    def _run_passes(self) -> None:
        dtype, enabled = torch.get_autocast_dtype(DEVICE), torch.is_autocast_enabled(DEVICE)
        # Autocast's cached weight casts would be allocated in the graph's memory pool and outlive the graph.
        with torch.enable_grad(), torch.autocast(DEVICE, dtype=dtype, enabled=enabled, cache_enabled=False):
            loss = self._objective(self._images, self._labels)
        gradients = torch.autograd.grad(loss, self._parameters)
        torch._foreach_copy_(self._gradients, [*map(_laid_out, gradients, self._parameters, strict=True)])
        self._loss.copy_(loss.detach())

    def replay(self, images: Tensor, labels: Tensor, ready: Any) -> Tensor:
        """Compute the loss and gradients of a batch once an event has passed, and return the loss."""
        if self._is_lent:  # zero_grad(set_to_none=False) would erase the new gradients
            for parameter in self._parameters:
                parameter.grad = None
            self._is_lent = False
        self._stream.wait_event(ready)
        with torch.cuda.stream(self._stream):
            self._images.copy_(images)
            self._labels.copy_(labels)
            self._graph.replay()
        torch.cuda.current_stream(images.device).wait_stream(self._stream)
        return self._loss.clone()

    def hand_over(self, batches: int) -> None:
        """Accumulate the gradients, divided by ``batches``, into the parameters' ``grad``."""
        self._is_lent = batches == 1
        gradients = self._gradients if self._is_lent else torch._foreach_mul(self._gradients, 1 / batches)
        earlier, added = [], []
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            if parameter.grad is None:
                parameter.grad = gradient
            else:
                earlier.append(parameter.grad)
                added.append(gradient)
        if earlier:
            torch._foreach_add_(earlier, added)


def _laid_out(gradient: Tensor, parameter: Tensor) -> Tensor:
    """Return the gradient with its parameter's strides. A single other layout would make each copy its own kernel."""
    return gradient if gradient.stride() == parameter.stride() else torch.empty_like(parameter).copy_(gradient)
