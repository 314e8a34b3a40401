"""Backward compatibility with removed config keys. It imports nothing from the package, which would import torch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

REMOVED = {
    "strategy.bucket_cap_mb": "the bucket size is fixed",
    "strategy.shard_slow_state": "use strategy.offload_slow_state=cpu to save GPU memory",
}
"""Config keys that no longer have an effect, with the reason or the replacement."""


def ignoring_removed_options(command: Callable[[], Any]) -> Callable[[], Any]:
    """Make a Hydra command accept overrides of removed keys, with a warning."""

    @wraps(command)
    def run() -> Any:
        for argument in sys.argv[1:]:
            name = argument.lstrip("+").partition("=")[0]
            if name in REMOVED:
                print(f"{name} has no effect: {REMOVED[name]}.", file=sys.stderr)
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
