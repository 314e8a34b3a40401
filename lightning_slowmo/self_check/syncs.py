"""Stage 3: each preset's syncs between the real processes against a simulation, and that against the CPU."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.self_check import comparisons
from lightning_slowmo.self_check.monitor import TRAINING_PATIENCE, Monitor
from lightning_slowmo.self_check.shortened import shortened

REPORT = "If it remains, report this output as a bug, and do not train with this preset here."
BETWEEN_PROCESSES = f"rerun with --backend gloo, then with CUDA_LAUNCH_BLOCKING=1, which rules out a race. {REPORT}"
ON_THE_DEVICE = f"rerun on another GPU, then with NVIDIA_TF32_OVERRIDE=0. {REPORT}"


def check_syncs(monitor: Monitor, workers: Workers, names: Sequence[str]) -> None:
    """Collective: run the comparisons of :mod:`~lightning_slowmo.self_check.comparisons` for some presets."""
    device = monitor.job.device
    on_gpu = device.type == "cuda"
    monitor.begin_stage("syncs", f"the processes against simulated workers{', and those against the CPU' * on_gpu}")
    for name in names:
        algorithm, what = shortened(name), f"{name}, processes against simulation"
        with monitor.step(what, BETWEEN_PROCESSES if on_gpu else f"rerun it. {REPORT}", TRAINING_PATIENCE):
            found = comparisons.processes_against_simulation(workers, algorithm, {}, device)
            judge(monitor, workers, what, found, comparisons.EXACT)
        if not on_gpu:
            continue
        for dtype in (torch.float64, torch.float32):
            what = f"{name}, GPU in {str(dtype).removeprefix('torch.')} against CPU"
            if (limit := comparisons.limit_against_cpu(algorithm, dtype)) is None:
                monitor.say(f"  {what}: not compared, because the two may select other coordinates")
                continue
            with monitor.step(what, ON_THE_DEVICE, TRAINING_PATIENCE):
                judge(monitor, workers, what, comparisons.device_against_cpu(algorithm, {}, device, dtype), limit)


def judge(monitor: Monitor, workers: Workers, what: str, distance: float, limit: float) -> None:
    """Collective: print the largest distance of all ranks, or fail on its rank if it exceeds the limit."""
    distances = workers.gather_objects(distance)
    worst = max(distances)
    if worst > limit:
        ranks = ", ".join(str(rank) for rank, each in enumerate(distances) if each > limit)
        monitor.fail(
            f"The distance is {worst:.1e}, and the limit {limit:g}. Ranks above it: {ranks}.", distances.index(worst)
        )
    monitor.say(f"  {what}: distance {worst:.1e} (limit {limit:g})")
