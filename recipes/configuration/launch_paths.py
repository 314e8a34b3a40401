"""Keeps relative paths relative to the folder in which the command was typed, also under ``hydra.job.chdir``."""

import os

from hydra.conf import HydraConf
from omegaconf import DictConfig, OmegaConf

DATA_KEYS = ("data.root", "data.path", "data.cache", "data.text.cache")


def anchor_paths(config: DictConfig, hydra: HydraConf) -> None:
    """Make the paths of the recipes' data modules, and that of ``ckpt_path``, absolute if the job changes its folder.

    Data that exist only as seen from the run's folder are left there, and so is any checkpoint that is found from it.
    A project's own data module gets its paths unchanged.

    Args:
        config: a composed configuration; it is modified in place.
        hydra: the job's ``hydra`` section.
    """
    if not hydra.job.chdir:
        return
    is_ours = str(OmegaConf.select(config, "data._target_")).startswith("recipes.")
    for key in ("ckpt_path", *(DATA_KEYS if is_ours else ())):
        path = OmegaConf.select(config, key)
        if not isinstance(path, str) or os.path.isabs(path) or path.startswith(("~", "$")):  # $: a node's variable
            continue
        typed = os.path.join(hydra.runtime.cwd, path)
        is_in_run = os.path.exists(os.path.normpath(os.path.join(hydra.runtime.output_dir, path)))
        if key == "ckpt_path":  # which may also be a URL, or a keyword such as "last"
            is_meant = os.path.exists(typed) and not is_in_run
        else:
            is_meant = os.path.exists(typed) or not is_in_run
        if is_meant:
            OmegaConf.update(config, key, typed)
