"""Stage 3: each preset's syncs between the real processes against a simulation, and that against float64 on the CPU."""

from collections.abc import Sequence

import torch

from lightning_slowmo.commands.check import comparisons
from lightning_slowmo.commands.check.monitor import TRAINING_PATIENCE, Monitor
from lightning_slowmo.commands.check.shortened import _SHARDED_HOOK, HOOK, TILED_HOOK, shortened
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.kernels import SWITCH

REPORT = "If it remains, report this output as a bug, and do not train with this preset here."
BETWEEN_PROCESSES = f"rerun with --backend gloo, then with CUDA_LAUNCH_BLOCKING=1, which rules out a race. {REPORT}"
ON_THE_DEVICE = f"rerun on another GPU, then with NVIDIA_TF32_OVERRIDE=0. {REPORT}"
IN_FLOAT32 = (
    f"rerun with {SWITCH}=plain, which turns the fused kernels off, and if that passes, train with it. {REPORT}"
)


def check_syncs(monitor: Monitor, workers: Workers, names: Sequence[str]) -> None:
    """Collective: run the comparisons of :mod:`~lightning_slowmo.commands.check.comparisons` for some presets."""
    device = monitor.job.device
    on_gpu = device.type == "cuda"
    dtypes = [torch.float64, torch.float32] if on_gpu else [torch.float32]  # only float32 takes a CPU's fused kernels
    monitor.begin_stage("syncs", "the processes against simulated workers, and those against float64 on the CPU")
    for name in names:
        algorithm, what = shortened(name), f"{name}, processes against simulation"
        if name not in (HOOK, TILED_HOOK, _SHARDED_HOOK):  # they need DDP or FSDP2, so stage 4 compares them
            with monitor.step(what, BETWEEN_PROCESSES if on_gpu else f"rerun it. {REPORT}", TRAINING_PATIENCE):
                found = comparisons.processes_against_simulation(workers, algorithm, {}, device)
                judge(monitor, what, found, comparisons.EXACT)
        for dtype in dtypes:
            precision = str(dtype).removeprefix("torch.")
            what = f"{name}, GPU in {precision} against CPU" if on_gpu else f"{name}, {precision} against float64"
            if (limit := comparisons.limit_against_cpu(algorithm, dtype, on_gpu)) is None:
                monitor.say(f"  {what}: not compared, because the two may select other coordinates")
                continue
            with monitor.step(what, ON_THE_DEVICE if on_gpu else IN_FLOAT32, TRAINING_PATIENCE):
                judge(monitor, what, comparisons.device_against_cpu(algorithm, {}, device, dtype), limit)


def judge(monitor: Monitor, what: str, distance: float, limit: float) -> None:
    """Collective: print the largest distance of all ranks, or fail on its rank if it exceeds the limit."""
    distances = monitor.gather(distance)
    worst = max(distances)
    if worst > limit:
        ranks = ", ".join(str(rank) for rank, each in enumerate(distances) if each > limit)
        monitor.fail(
            f"The distance is {worst:.1e}, and the limit {limit:g}. Ranks above it: {ranks}.", distances.index(worst)
        )
    monitor.say(f"  {what}: distance {worst:.1e} (limit {limit:g})")
