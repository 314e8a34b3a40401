"""Keeps the modules that have moved importable, for programs, pickles and ``_target_``s, without loading them."""

from recipes.compat.aliases import MovedModules

_TOP_LEVEL_UNTIL_0_7 = {
    "configuration": "arguments config hydra_context machines overrides paper project replaced search_path simulated",
    "launching": "preflight processes slurm_sweeps sweeps",
    "storage": "cache checkpoint_io checkpoints lines lock record run_folder safe_loading",
    "tracking": "logs wandb_runs",
    "training": "callbacks job loggers metrics packages pl probe requeue resume schedules slurm trainer world_size",
    "compat": "earlier",
}

_ELSEWHERE_UNTIL_0_11 = {
    "configuration.preflight": "launching.preflight",
    "launching.ranks": "training.ranks",
    "launching.requeue": "training.requeue",
    "launching.slurm": "training.slurm",
    "reproduce.checks": "launching.checks",
    "reproduce.jobs": "launching.jobs",
    "reproduce.tables": "configuration.tables",
    "tracking.loggers": "training.loggers",
}

_MOVED = MovedModules("recipes", _TOP_LEVEL_UNTIL_0_7, _ELSEWHERE_UNTIL_0_11)
_MOVED.install()


def current_target(path: str) -> str:
    """Return the path of a class or function, in the module that defines it now."""
    return _MOVED.current_name(path)
