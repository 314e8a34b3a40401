"""Caches and cheaper equivalents for the libraries' functions that the tests call thousands of times.

A cache's key is the content of its inputs and never a name, so a test may edit files and variables. Commands that the
tests start use the libraries as they are.
"""

import copy
import inspect
import os
import sys
import traceback
from abc import ABCMeta
from collections import defaultdict
from functools import cache
from importlib import metadata
from tempfile import gettempdir
from types import SimpleNamespace
from typing import Any

import hydra
import omegaconf
import sklearn.datasets
from hydra._internal import config_loader_impl, config_repository, defaults_list, utils
from lightning.fabric.utilities import registry
from omegaconf import AnyNode, Container, DictConfig, ListConfig, Node, OmegaConf, ValueNode, _utils, base
from omegaconf.basecontainer import BaseContainer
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


def skip_waiting_for_the_disk():
    """Leave temporary files in the page cache, which only a power cut could tell. Other mounts keep their fsync."""
    fsync, device = os.fsync, os.stat(gettempdir()).st_dev

    def fsync_elsewhere(file):
        if not isinstance(file, int) or os.fstat(file).st_dev != device:
            fsync(file)

    os.fsync = fsync_elsewhere


def cache_yaml_files():
    """Parse each text once, however often Hydra reads it."""
    load, parsed = OmegaConf.load, {}

    def load_once(file):
        if isinstance(file, str | os.PathLike) or not file.seekable():
            return load(file)
        start, text = file.tell(), file.read()
        if text not in parsed:
            file.seek(start)
            parsed[text] = load(file)
        return copy.deepcopy(parsed[text])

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
            merged[key] = config
        merged[key] = merged.pop(key)
        if len(merged) > KEPT_MERGES:
            del merged[next(iter(merged))]
        return copy.deepcopy(merged[key])

    loader._compose_config_from_defaults_list, Container._evaluate_custom_resolver = merge_once, evaluate_and_note


def _shallow_copy(source, **changes):
    result = object.__new__(type(source))
    vars(result).update(vars(source), **changes)
    return result


def _copy_of_node(node, parent):
    about = node._metadata
    cached = copy.deepcopy(about.resolver_cache) if about.resolver_cache else defaultdict(dict)
    about = _shallow_copy(about, flags=dict(about.flags), resolver_cache=cached)
    result = _shallow_copy(node, _metadata=about, _parent=parent, _flags_cache=None)
    match vars(node).get("_content"):
        case dict(children):
            vars(result)["_content"] = {key: _copy_of_node(child, result) for key, child in children.items()}
        case list(children):
            vars(result)["_content"] = [_copy_of_node(child, result) for child in children]
        case None | str():
            pass
        case child:  # of a union
            vars(result)["_content"] = _copy_of_node(child, result)
    return result


def copy_nodes_directly():
    """Copy OmegaConf's nodes without their constructors, which validate what is valid already."""
    for kind in (DictConfig, ListConfig, AnyNode):
        kind.__deepcopy__ = lambda self, memo: _copy_of_node(self, self._parent)


def _is_plain(value):
    if type(value) is dict:
        return all(type(key) is str and _is_plain(each) for key, each in value.items())
    if type(value) is list:
        return all(map(_is_plain, value))
    return value is None or type(value) in (bool, int, float, str)


def wrap_plain_values_directly():
    """Make the untyped nodes of plain values from empty ones. Only an interpolation has anything to validate."""
    wrap = omegaconf.omegaconf._node_wrap
    empty = {kind: wrap(None, True, kind(), None) for kind in (dict, list, str)}

    def node_of(value, parent, key):
        if type(value) is str and "${" in value:
            return wrap(parent, True, value, key)
        node = _copy_of_node(empty.get(type(value), empty[str]), parent)
        node._metadata.key = key
        if type(value) is dict:
            node._content.update({name: node_of(each, node, name) for name, each in value.items()})
        elif type(value) is list:
            node._content.extend(node_of(each, node, index) for index, each in enumerate(value))
        else:
            node._val = value
        return node

    def wrap_if_plain(parent, is_optional, value, key, ref_type=Any):
        if ref_type is Any and is_optional and _is_plain(value):
            return node_of(value, parent, key)
        return wrap(parent, is_optional, value, key, ref_type)

    omegaconf.omegaconf._node_wrap = wrap_if_plain


class _WithoutVirtualSubclasses(ABCMeta):
    __instancecheck__ = type.__instancecheck__


def check_types_of_nodes_directly():
    """Spare ``isinstance`` the search for virtual subclasses, of which the nodes have none."""
    for kind in (Node, ValueNode, base.Box, base.UnionNode, Container, BaseContainer, DictConfig, ListConfig):
        kind.__class__ = _WithoutVirtualSubclasses


def skip_unused_work_of_hydra():
    """Leave out three things that Hydra computes and does not read."""
    create_map = defaults_list._create_interpolation_map

    def create_map_if_needed(overrides, defaults, self_added):
        is_needed = any("${" in str(vars(default)) for default in defaults)
        return create_map(overrides, defaults, self_added) if is_needed else None

    def stack_without_source():
        frames = traceback.walk_stack(sys._getframe(1))
        return [inspect.FrameInfo(f, f.f_code.co_filename, line, f.f_code.co_name, None, None) for f, line in frames]

    defaults_list._create_interpolation_map = create_map_if_needed
    utils.inspect = SimpleNamespace(**vars(inspect) | {"stack": stack_without_source})
    # Each composition copies all structured configs, only to be able to replace the list of sources.
    config_repository.ConfigRepository.__deepcopy__ = lambda self, memo: copy.copy(self)


def install():
    """Install all caches in this process."""
    cache_entry_points()
    cache_digits()
    skip_waiting_for_the_disk()
    # OmegaConf parses an interpolation whenever it is assigned or resolved, and only reads the tree.
    _utils.parse = base.parse = cache(parse)
    cache_yaml_files()
    if hydra.__version__.startswith("1.3.") and omegaconf.__version__.startswith("2.3."):  # these rely on internals
        copy_nodes_directly()
        wrap_plain_values_directly()
        check_types_of_nodes_directly()
        skip_unused_work_of_hydra()
        cache_merges()
