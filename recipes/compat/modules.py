"""Keeps the top-level modules of 0.7 importable, for programs, pickles and ``_target_``s, without loading them."""

from recipes.compat.aliases import MovedModules

_PACKAGES = {
    "configuration": "arguments config hydra_context machines overrides paper preflight project replaced "
    "search_path simulated",
    "launching": "processes requeue slurm slurm_sweeps sweeps",
    "storage": "cache checkpoint_io checkpoints lines lock record run_folder safe_loading",
    "tracking": "loggers logs wandb_runs",
    "training": "callbacks job metrics packages pl probe resume schedules trainer world_size",
    "compat": "earlier",
}

_MOVED = MovedModules("recipes", _PACKAGES)
_MOVED.install()


def current_target(path: str) -> str:
    """Return the path of a class or function, in the module that defines it now."""
    return _MOVED.current_name(path)
