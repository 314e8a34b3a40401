"""What each process does, so that a paper's experiment is the same on whatever machines there are.

An experiment says how many workers there are, and how much they take together for a step: ``machines.workers`` and
``machines.batch``. Where its data have a ``batch_size`` or ``max_tokens`` of ``auto``, each process takes its share.
"""

from __future__ import annotations

from typing import Any

SHARED = ("batch_size", "max_tokens")
"""Settings of data that say how much a process takes for a step."""


def share_out(config: dict[str, Any]) -> None:
    """Make an experiment's workers of the processes that its Trainer has, and give each its share of a step.

    Args:
        config: all groups of ``conf/``, without references; it is changed.

    Raises:
        ValueError: if these machines cannot do what the experiment says.
    """
    machines, trainer, strategy = config.get("machines") or {}, config["trainer"], config["strategy"]
    as_in_paper = trainer.pop("as_in_paper", False) and "workers" in machines
    parts = trainer.get("accumulate_grad_batches") or 1
    if trainer.get("workers") is not None:  # simulated: each takes what one of the paper's does
        shares = machines.get("workers", 1) * parts
    elif as_in_paper:
        _make_workers(machines, trainer, strategy)
        shares = trainer["num_nodes"] * number_of(trainer["devices"]) * parts
    else:  # machines of one's own: each process does what one of the paper's does
        shares = machines.get("num_nodes", 1) * machines.get("devices", 1)
        if trainer["num_nodes"] == 1 and strategy.get("processes_per_worker") == "all":
            strategy["processes_per_worker"] = None  # each process is a worker: else one would be all of them
    for name in SHARED:
        if "batch" in machines and config["data"].get(name) == "auto":
            config["data"][name], rest = divmod(machines["batch"], shares)
            if rest:
                raise ValueError(
                    f"The experiment's steps take {machines['batch']:,} examples (machines.batch), which {shares} "
                    f"equal batches do not make. Take other numbers of processes, or set data.{name}."
                )


def number_of(devices: Any) -> int:
    """How many devices a Trainer's option names.

    Raises:
        ValueError: if that depends on the machine.
    """
    if isinstance(devices, list):
        return len(devices)
    if not isinstance(devices, int) or devices < 1:
        raise ValueError(f"trainer.devices={devices} does not say how many workers there are: give a number.")
    return devices


def _make_workers(machines: dict[str, Any], trainer: dict[str, Any], strategy: dict[str, Any]) -> None:
    """Make the experiment's workers of all processes: each of one, or of several on the same machine."""
    workers, nodes, devices = machines["workers"], trainer["num_nodes"], number_of(trainer["devices"])
    each, rest = divmod(nodes * devices, workers)
    if rest or not each or devices % each:
        raise ValueError(
            f"The experiment has {workers} workers, and trainer.num_nodes={nodes} with trainer.devices={devices} makes "
            f"{nodes * devices} processes. Each worker needs a process, or equally many on one machine. Take such "
            "machines, or one device for all (trainer=simulated; --launch simulated). With trainer.as_in_paper=false "
            "each process is a worker, and needs a learning rate that fits."
        )
    papers_own = (nodes, devices) == (machines.get("num_nodes"), machines.get("devices"))
    if "processes_per_worker" in strategy and not papers_own:
        strategy["processes_per_worker"] = None if each == 1 else "all" if each == devices else each
