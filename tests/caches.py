"""Caches for the libraries' pure functions that the tests call thousands of times with the same arguments."""

import os
import pickle
from functools import cache
from importlib import metadata

from lightning.fabric.utilities import registry
from omegaconf import OmegaConf, _utils, base, grammar_parser


def cache_yaml_files():
    """Parse each text once, however often Hydra reads it. That is a third of the time of a composition."""
    load, parsed = OmegaConf.load, {}

    def load_once(file):
        if isinstance(file, str | os.PathLike) or not file.seekable():
            return load(file)
        start, text = file.tell(), file.read()
        if text not in parsed:
            file.seek(start)
            parsed[text] = pickle.dumps(load(file))
        return pickle.loads(parsed[text])

    OmegaConf.load = staticmethod(load_once)


def cache_entry_points():
    """Read the metadata of all installed packages once, and not for each Trainer and each first process group."""
    installed = metadata.entry_points()

    def entry_points(**selection):
        return installed.select(**selection)

    metadata.entry_points = registry.entry_points = entry_points


def install():
    """Install all caches in this process."""
    cache_entry_points()
    # OmegaConf parses an interpolation whenever it is assigned or resolved, and only reads the tree.
    _utils.parse = base.parse = cache(grammar_parser.parse)
    cache_yaml_files()
