"""Describes the hardware that trains a run."""

import os
import platform
import re
from pathlib import Path

import torch


def cpu() -> str:
    """Return the number of usable cores and the CPU's model."""
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)$", cpuinfo.read_text(), re.MULTILINE) if cpuinfo.exists() else None
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return f"{cores} cores of {model[1] if model else platform.machine()}"


def devices(device: torch.device, processes: int) -> str:
    """Return a phrase such as ``8 × NVIDIA H100``, for processes that each train on a device like this one."""
    if device.type == "cpu":
        return cpu()
    is_named = device.type == "cuda" and torch.cuda.is_initialized()
    return f"{processes} × {torch.cuda.get_device_name(device) if is_named else device.type}"
