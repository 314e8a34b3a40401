"""Loaded once by the fork server, so that worker processes start quickly."""

import os

os.environ["OMP_NUM_THREADS"] = "1"

import lightning  # noqa: F401
import torch

from lightning_slowmo.kernels import kernels_for
from lightning_slowmo.quantized.kernels import cpu_kernels

torch.set_num_threads(1)
kernels_for([torch.zeros(1)])  # imports numba, and compiles if its cache is empty
cpu_kernels([torch.zeros(1)], [4])
