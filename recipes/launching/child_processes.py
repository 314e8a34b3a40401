"""Lets the user's code start processes, such as a loader's workers, as it does in a plain script.

A script is the first to choose ``multiprocessing``'s start method, and its fork server has imported the script.
"""

import multiprocessing
import sys
from multiprocessing import forkserver

from omegaconf import DictConfig

from recipes.configuration.own_code import modules_of, own_targets
from recipes.training.ranks import started_outside


def release_start_method() -> None:
    """Let the next import choose the start method, which may be set only once."""
    multiprocessing.set_start_method(None, force=True)


def release_unless_worker(config: DictConfig) -> None:
    """Release the start method if this process only checks and starts runs. It may be joblib's or another job's."""
    if not started_outside(config):
        release_start_method()


def import_as_script(config: DictConfig) -> None:
    """Import the user's modules, and let the fork server of this process do so once for all its children."""
    own = [module.__name__ for target in own_targets(config).values() for module in modules_of(target)]
    recipes = [name for name in sys.modules if name.startswith("recipes.")]  # the children run the command's module
    data = config.data._target_.rpartition(".")[0]
    chosen = forkserver._forkserver._preload_modules  # type: ignore[attr-defined]  # the user's code may have set some
    forkserver.set_forkserver_preload([*own, *recipes, data, *chosen])
