"""Settings that earlier versions had. Nothing of the package is imported here, as it would bring torch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

GONE = {
    "strategy.bucket_cap_mb": "messages have one size",
    "strategy.shard_slow_state": "strategy.offload_slow_state=cpu saves the GPU's memory",
}
"""Settings that have no effect any more, and why."""


def without_gone(command: Callable[[], Any]) -> Callable[[], Any]:
    """Let a command of Hydra take these settings."""

    @wraps(command)
    def run() -> Any:
        for argument in sys.argv[1:]:
            name = argument.lstrip("+").partition("=")[0]
            if name in GONE:
                print(f"{name} has no effect: {GONE[name]}.", file=sys.stderr)
                sys.argv.remove(argument)
        return command()

    return run


def rename_deprecated(strategy: dict[str, Any]) -> None:
    """Move ``workers_per_node`` to ``processes_per_worker`` in a resolved strategy configuration."""
    current = strategy.get("processes_per_worker")
    if (value := strategy.pop("workers_per_node", current)) != current:
        print("strategy.workers_per_node is deprecated. Use strategy.processes_per_worker.", file=sys.stderr)
        strategy["processes_per_worker"] = value


def with_current_names(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the flat settings of a saved run with deprecated keys renamed."""
    return {key.replace(".workers_per_node", ".processes_per_worker"): value for key, value in settings.items()}
