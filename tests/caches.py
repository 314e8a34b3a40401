"""Caches for the libraries' functions that the tests call thousands of times.

A cache's key is the content of its inputs and never a name, so a test may edit files and variables. Commands that the
tests start use the libraries as they are.
"""

import copy
import os
import pickle
from functools import cache
from importlib import metadata

import hydra
import sklearn.datasets
from hydra._internal import config_loader_impl
from lightning.fabric.utilities import registry
from omegaconf import Container, OmegaConf, _utils, base
from omegaconf.grammar_parser import parse

KEPT_MERGES = 64


def cache_entry_points():
    """Read the metadata of all installed packages once, and not for each Trainer and each first process group."""
    installed = metadata.entry_points()

    def entry_points(**selection):
        return installed.select(**selection)

    metadata.entry_points = registry.entry_points = entry_points


def cache_digits():
    """Parse scikit-learn's file of digits once, and not several times for each run."""
    load = cache(sklearn.datasets.load_digits)
    sklearn.datasets.load_digits = lambda **options: copy.deepcopy(load(**options))


def cache_yaml_files():
    """Parse each text once, however often Hydra reads it."""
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


def cache_merges():
    """Merge the same contents of config files once. Hydra still selects and reads them, and applies the overrides."""
    loader = config_loader_impl.ConfigLoaderImpl
    merge, evaluate = loader._compose_config_from_defaults_list, Container._evaluate_custom_resolver
    merged, resolvers = {}, set()

    def evaluate_and_note(self, key, node, inter_type, *arguments, **options):
        resolvers.add(inter_type)
        return evaluate(self, key, node, inter_type, *arguments, **options)

    def content(default, repo):
        file = repo.load_config(default.config_path)
        place = default.config_path, default.package, default.primary, file.header["package"]
        return *place, file.config._metadata.object_type, repr(file.config)

    def merge_once(self, defaults, repo):
        key = tuple(content(default, repo) for default in defaults)
        if key not in merged:
            resolvers.clear()
            config = merge(self, defaults, repo)
            if resolvers - {"now"}:  # a merge evaluates what it replaces, which may depend on the environment
                return config
            OmegaConf.clear_cache(config)  # of the time
            try:
                merged[key] = pickle.dumps(config)
            except pickle.PicklingError:  # fairseq's enums have no importable name
                return config
        merged[key] = merged.pop(key)
        if len(merged) > KEPT_MERGES:
            del merged[next(iter(merged))]
        return pickle.loads(merged[key])

    loader._compose_config_from_defaults_list, Container._evaluate_custom_resolver = merge_once, evaluate_and_note


def install():
    """Install all caches in this process."""
    cache_entry_points()
    cache_digits()
    # OmegaConf parses an interpolation whenever it is assigned or resolved, and only reads the tree.
    _utils.parse = base.parse = cache(parse)
    cache_yaml_files()
    if hydra.__version__.startswith("1.3."):
        cache_merges()
