"""Maps a paper's experiment onto the available processes, keeping its number of workers and its global batch size.

An experiment sets both as ``machines.workers`` and ``machines.batch``. If its data have a ``batch_size`` or
``max_tokens`` of ``auto``, the global batch is divided equally among the processes.
"""

from collections.abc import Mapping, MutableSequence
from typing import Any

SHARED = ("batch_size", "max_tokens")
"""Keys of ``data`` that give the per-process batch size."""


def share_out(config: dict[str, Any]) -> None:
    """Group the Trainer's processes into the experiment's workers, and set the per-process batch size.

    Args:
        config: the configuration without interpolations; it is modified in place.

    Raises:
        ValueError: if the processes do not divide into the workers, or the global batch into the processes.
    """
    machines, trainer, strategy = config.get("machines") or {}, config["trainer"], config["strategy"]
    as_in_paper = trainer.pop("as_in_paper", False) and "workers" in machines
    parts = trainer.get("accumulate_grad_batches") or 1
    if trainer.get("workers") is not None:  # simulated: each worker has the batch size of one of the paper's
        shares = machines.get("workers", 1) * parts
    elif as_in_paper:
        _make_workers(machines, trainer, strategy)
        shares = trainer["num_nodes"] * number_of(trainer["devices"]) * parts
    else:  # each process has the batch size of one of the paper's processes
        shares = machines.get("num_nodes", 1) * machines.get("devices", 1)
        if trainer["num_nodes"] == 1 and strategy.get("processes_per_worker") == "all":
            strategy["processes_per_worker"] = None  # otherwise there would be a single worker
    for name in SHARED:
        if "batch" in machines and config["data"].get(name) == "auto":
            config["data"][name], rest = divmod(machines["batch"], shares)
            if rest:
                raise ValueError(
                    f"The global batch size of {machines['batch']:,} (machines.batch) is not divisible into {shares} "
                    f"equal batches. Use another number of processes, or set data.{name}."
                )


def resources(config: Any) -> dict[str, int | None]:
    """Return what a resolved configuration needs from SLURM, under submitit's names.

    Raises:
        ValueError: if the number of devices depends on the machine.
    """
    devices = number_of(config.trainer.devices)
    return {
        "nodes": config.trainer.num_nodes,
        "tasks_per_node": devices,
        "gpus_per_node": devices if uses_gpus(config.trainer) else None,
        "cpus_per_task": cpus_per_task(config.data),
    }


def cpus_per_task(data: Mapping[str, Any]) -> int:
    """Return the CPUs to request from SLURM for each process: one, and one per DataLoader worker; at least four."""
    return max(4, 1 + (data.get("num_workers") or 0))


def uses_gpus(trainer: Mapping[str, Any]) -> bool:
    """Return whether a job must request GPUs from SLURM, which otherwise grants none."""
    return trainer.get("accelerator") != "cpu"


def number_of(devices: Any) -> int:
    """Return the number of devices that a Trainer's ``devices`` option selects.

    Raises:
        ValueError: if that depends on the machine.
    """
    if isinstance(devices, MutableSequence):
        return len(devices)
    if not isinstance(devices, int) or devices < 1:
        raise ValueError(f"trainer.devices={devices} does not determine the number of workers: give a number.")
    return devices


def _make_workers(machines: dict[str, Any], trainer: dict[str, Any], strategy: dict[str, Any]) -> None:
    """Set ``processes_per_worker`` so that the processes form the experiment's workers, each within one node."""
    workers, nodes, devices = machines["workers"], trainer["num_nodes"], number_of(trainer["devices"])
    each, rest = divmod(nodes * devices, workers)
    if rest or not each or devices % each:
        raise ValueError(
            f"The experiment has {workers} workers, and trainer.num_nodes={nodes} with trainer.devices={devices} makes "
            f"{nodes * devices} processes. Each worker needs the same number of processes, all on one node. Change "
            "these numbers, or simulate all workers on one device (trainer=simulated; --launch simulated). With "
            "trainer.as_in_paper=false each process is a worker, and the learning rate needs adjusting."
        )
    papers_own = (nodes, devices) == (machines.get("num_nodes"), machines.get("devices"))
    if "processes_per_worker" in strategy and not papers_own:
        strategy["processes_per_worker"] = None if each == 1 else "all" if each == devices else each
