"""A regression without noise, in which the loss becomes so small that the rounding of gradients can limit it."""

from dataclasses import dataclass
from math import pi
from typing import ClassVar

import torch
from torch import Generator, Tensor, nn
from torch.fft import irfft, rfft

from benchmarks.accuracy.problems.embeddings import MadeUp
from benchmarks.accuracy.problems.problem import Measure, Split

POINTS, VISCOSITY, DURATION, SOLVER_STEPS = 32, 0.03, 0.1, 30


@dataclass(frozen=True)
class Burgers(MadeUp):
    """Emulate a solver of Burgers' equation, ``u_t + u u_x = ν u_xx``, on a periodic grid."""

    learned: int = 8000
    measure: ClassVar[Measure] = Measure("test/squared_error", 7, lower=True)
    hidden_in: ClassVar[tuple[str, ...]] = ("layers.",)

    def module(self) -> nn.Module:
        """Return a perceptron with two hidden layers."""
        return _Emulator(64)

    def draw(self, count: int, truth: Generator, chance: Generator, noise: float) -> Split:
        """Draw smooth waves [N, 32] without a mean, and solve the equation for each."""
        frequencies = torch.arange(POINTS // 2 + 1)
        amplitudes = POINTS / 3 * (1 + frequencies.square() / 4) ** -1.5
        amplitudes[0] = 0
        waves = irfft(amplitudes * torch.randn(count, len(amplitudes), dtype=torch.complex64, generator=chance))
        return waves, _solved(waves)


def _solved(u: Tensor) -> Tensor:
    """Return waves after :data:`DURATION`, with Euler steps for the advection and exact ones for the diffusion."""
    wave_numbers, dt = 2 * pi * torch.arange(POINTS // 2 + 1), DURATION / SOLVER_STEPS
    diffusion = torch.exp(-VISCOSITY * wave_numbers.square() * dt)
    for _ in range(SOLVER_STEPS):
        advection = 1j * wave_numbers * rfft(u.square() / 2)
        u = irfft(diffusion * (rfft(u) - dt * advection))
    return u


class _Emulator(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(POINTS, width), nn.GELU(), nn.Linear(width, width), nn.GELU(), nn.Linear(width, POINTS)
        )

    def forward(self, waves: Tensor, solutions: Tensor) -> Tensor:
        return nn.functional.mse_loss(self.layers(waves), solutions)
