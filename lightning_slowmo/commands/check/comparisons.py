"""Compares short runs of an engine: real processes with simulated workers, and a device with the CPU.

Ranks that agree with each other can still be wrong, for example if a message has left before it was computed. So each
run is compared with an independent one. A *distance* is the norm of their difference, divided by that between the
reference and a run without syncs. A run that never syncs therefore has the distance 1, and every limit is below that.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer

from lightning_slowmo.algorithms.dq_sgd import DQSGD
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.algorithms.sensed_sgd import SensedSGD
from lightning_slowmo.algorithms.sketched_sgd import SketchedSGD
from lightning_slowmo.commands.check.shortened import inner_optimizer
from lightning_slowmo.communication.simulated import together
from lightning_slowmo.communication.transfer import side_stream
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import QSGD
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.base import Algorithm

Device = torch.device | str

STEPS = 22
"""The length of a run. Both its middle and its end are between two syncs."""

SHAPES = (141, 13), (141,), (), (5, 4, 3, 3), (3, 67)
"""The parameters: a matrix of two blocks, a vector, a scalar, a convolution and a wide matrix."""

EXACT, ROUNDED, NOISY = 1e-6, 0.1, 0.5
"""The limits of a distance: in float64; in lower precision, whose rounding flips some quantized values; and with
stochastic rounding, whose noise differs between devices. They were chosen on an emulated GPU."""

DELAY_CYCLES = 10**7
"""The length of the kernel that delays a GPU's stream: several milliseconds."""


def train(
    workers: Workers,
    algorithm: Algorithm,
    options: Mapping[str, Any],
    device: Device,
    dtype: torch.dtype = torch.float64,
    steps: int = STEPS,
) -> Tensor:
    """Collective: train with seeded gradients, and halfway continue from the state with a new engine, as a resume does.

    Args:
        workers: real or simulated workers.
        algorithm: the configuration.
        options: further arguments of :class:`Engine`.
        device: the device of the parameters.
        dtype: their dtype.
        steps: the number of steps.

    Returns:
        Three rows on the CPU: the averaged model halfway, this worker's last weights, and the final average.
    """
    parameters, optimizer = _model(algorithm, device, dtype)
    engine, rows = Engine(algorithm, [optimizer], workers, **options), []
    for step, gradients in enumerate(_gradients(workers.rank, steps, device, dtype)):
        if step == steps // 2:
            with engine.consensus():
                rows.append(_values(parameters))
            states = engine.shared_state(), engine.local_state()
            engine = Engine(algorithm, [optimizer], workers, **options)
            for state in states:
                engine.load_state(state)
        if workers.group is not None:
            delay_a_stream(parameters[0].device, step)
        for p, gradient in zip(parameters, gradients, strict=True):
            p.grad = gradient
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    rows.append(_values(parameters))
    engine.finish()
    return torch.stack([*rows, _values(parameters)])


def train_without_syncs(algorithm: Algorithm, rank: int, steps: int = STEPS) -> Tensor:
    """Return the rows of :func:`train` for a worker that only steps its inner optimizer."""
    parameters, optimizer = _model(algorithm, "cpu", torch.float64)
    history = [_values(parameters)]
    for gradients in _gradients(rank, steps, "cpu", torch.float64):
        for p, gradient in zip(parameters, gradients, strict=True):
            p.grad = gradient
        optimizer.step()
        history.append(_values(parameters))
    return torch.stack([history[steps // 2], history[-1], history[-1]])


def distance(found: Tensor, expected: Tensor, unsynced: Tensor) -> float:
    """Return the distance of a run from the expected one; infinity if it is not finite."""
    return float(((found - expected).norm() / (unsynced - expected).norm()).nan_to_num(torch.inf, torch.inf))


def processes_against_simulation(
    workers: Workers,
    algorithm: Algorithm,
    options: Mapping[str, Any],
    device: Device,
    dtype: torch.dtype = torch.float64,
    steps: int = STEPS,
) -> float:
    """Collective: return the distance of this process's run from the same worker's in a simulation on its device.

    In float64, the order in which a backend adds does not flip quantized values.
    The processes of a worker do not shard its syncs: each shard would be compressed as a model of its own.
    """
    found = train(workers, algorithm, options, device, dtype, steps)
    simulated = Workers.simulated(workers.size)
    expected = together(simulated, lambda own: train(own, algorithm, options, device, dtype, steps))[workers.rank]
    return distance(found, expected, train_without_syncs(algorithm, workers.rank, steps))


def device_against_cpu(
    algorithm: Algorithm,
    options: Mapping[str, Any],
    device: Device,
    dtype: torch.dtype = torch.float64,
    steps: int = STEPS,
    size: int = 3,
) -> float:
    """Return the distance of ``size`` simulated workers on a device from the same in float64 on the CPU."""
    found = together(Workers.simulated(size), lambda own: train(own, algorithm, options, device, dtype, steps))
    expected = together(Workers.simulated(size), lambda own: train(own, algorithm, options, "cpu", steps=steps))
    unsynced = [train_without_syncs(algorithm, rank, steps) for rank in range(size)]
    return distance(torch.stack(found), torch.stack(expected), torch.stack(unsynced))


def limit_against_cpu(algorithm: Algorithm, dtype: torch.dtype, on_gpu: bool = True) -> float | None:
    """Return the limit of :func:`device_against_cpu`; None if a healthy device may update other coordinates."""
    if isinstance(algorithm, SketchedSGD):  # many elements have the same estimate, and devices break ties differently
        return None
    stochastic = isinstance(algorithm, Quantized | DQSGD) or isinstance(getattr(algorithm, "compressor", None), QSGD)
    if on_gpu and stochastic:  # the noise is from the device's generator
        return NOISY
    if dtype == torch.float64:
        return EXACT
    return None if isinstance(algorithm, SensedSGD) else ROUNDED  # a near tie sends its recovery elsewhere


def _model(algorithm: Algorithm, device: Device, dtype: torch.dtype) -> tuple[list[Parameter], Optimizer]:
    parameters = [Parameter(x.to(device, dtype)) for x in _normal(torch.Generator().manual_seed(0))]
    groups = [{"params": parameters[:2]}, {"params": parameters[2:], "lr": 0.05}]
    return parameters, inner_optimizer(algorithm, groups, lr=0.1)


def _gradients(rank: int, steps: int, device: Device, dtype: torch.dtype) -> list[list[Tensor]]:
    """Return the gradients of all steps: a direction that all workers share, one of this worker, and noise.

    They do not depend on the weights, so errors do not grow. They are copied now, because a copy waits for the GPU.
    """
    own = torch.Generator().manual_seed(2 + rank)
    directions = [*map(torch.add, _normal(torch.Generator().manual_seed(1)), _normal(own), strict=True)]
    return [[x.to(device, dtype) for x in map(torch.add, directions, _normal(own), strict=True)] for _ in range(steps)]


def _normal(generator: torch.Generator) -> list[Tensor]:
    return [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in SHAPES]


def _values(parameters: list[Parameter]) -> Tensor:
    return torch.cat([p.detach().flatten() for p in parameters]).cpu().double()


def delay_a_stream(device: torch.device, step: int) -> None:
    """Keep the training stream, the transfers' stream or neither busy, in turn: short kernels would hide a race."""
    if device.type == "cuda" and step % 3:
        with torch.cuda.stream(side_stream(device) if step % 3 == 1 else torch.cuda.current_stream(device)):
            torch.cuda._sleep(DELAY_CYCLES)
