"""LightningCLI takes every configuration and option that Python takes, and reads its own saved file again."""

from dataclasses import fields, is_dataclass
from datetime import timedelta
from functools import cache

import pytest
import torch
import yaml
from lightning.pytorch.cli import LightningArgumentParser
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

from lightning_slowmo import (
    PRESETS,
    QSDP,
    DiLoCo,
    Gossip,
    SimulatedStrategy,
    SlowMoModelParallelStrategy,
    SlowMoStrategy,
    pl,
)
from lightning_slowmo.presets import SHARDED_PRESETS
from tests.algorithms.presets import DISTINCT_PRESETS, VARIANTS
from tests.compression.cases import COMPRESSORS
from tests.strategies.command_line import cli


def path_of(kind):
    return f"{kind.__module__}.{kind.__name__}"


def described(value):
    """Return a configuration as a YAML file has it."""
    if isinstance(value, type):
        return {"class_path": path_of(value)}
    if is_dataclass(value):
        return {"class_path": path_of(type(value)), "init_args": settings_of(value)}
    return dict(value) if isinstance(value, dict) else value


def settings_of(value):
    return {field.name: described(getattr(value, field.name)) for field in fields(value) if field.init}


def parsed_twice(kind, /, **arguments):
    """Return the strategy of a configuration, and that of the file which the parser saves for it."""
    parser = LightningArgumentParser(exit_on_error=False)
    parser.add_argument("--strategy", type=kind.package.strategies.Strategy)
    first = parser.parse_string(yaml.safe_dump({"strategy": {"class_path": path_of(kind), "init_args": arguments}}))
    second = parser.parse_string(parser.dump(first, skip_none=False))
    return [parser.instantiate_classes(config).strategy for config in (first, second)]


def cases(quick):
    strategies = [(SlowMoStrategy, name) for name in PRESETS]
    simulated = [name for name in DISTINCT_PRESETS if name in quick or name not in SHARDED_PRESETS]
    strategies += [(SimulatedStrategy, name) for name in simulated]
    strategies += [(SlowMoModelParallelStrategy, name) for name in SHARDED_PRESETS]
    return [
        pytest.param(kind, name, marks=[] if kind is SlowMoStrategy or name in quick else [pytest.mark.slow])
        for kind, name in strategies
    ]


@cache
def given_by_class(kind, algorithm, **others):
    """Return the algorithms of :func:`parsed_twice` for a class, which several presets may share."""
    return [each.algorithm for each in parsed_twice(kind, algorithm={"class_path": path_of(algorithm)}, **others)]


@pytest.mark.parametrize(("kind", "name"), cases(quick=["lean"]))
def test_a_preset_is_given_by_its_class_or_by_settings_beside_a_name(kind, name):
    preset, others = PRESETS[name], {} if kind is SlowMoStrategy else {"workers": 2}
    first_of_class = next(other for other in PRESETS if type(PRESETS[other]) is type(preset))
    assert given_by_class(kind, type(preset), **others) == [type(preset)()] * 2
    strategies = parsed_twice(kind, algorithm=first_of_class, **settings_of(preset), **others)
    assert [strategy.algorithm for strategy in strategies] == [preset] * 2


NESTED = {name: algorithm for name, algorithm in VARIANTS.items() if "Adam" not in name}
NESTED |= {f"diloco with {type(each).__name__}": DiLoCo(compressor=each) for each in COMPRESSORS}


@pytest.mark.parametrize("name", NESTED)
def test_schedules_compressors_and_bases_are_given_by_their_classes(name):
    strategies = parsed_twice(SlowMoStrategy, algorithm=described(NESTED[name]))
    assert [strategy.algorithm for strategy in strategies] == [NESTED[name]] * 2


def test_settings_may_be_none_an_optimizer_or_a_graph():
    adam = {"class_path": "torch.optim.Adam", "init_args": {"lr": 0.25}}
    for strategy in parsed_twice(SlowMoStrategy, algorithm="lean", compressor=None, outer_optimizer=adam):
        assert strategy.algorithm.compressor is None
        outer = strategy.algorithm.outer_optimizer([torch.zeros(1)])
        assert (type(outer), outer.defaults["lr"]) == (torch.optim.Adam, 0.25)
    for strategy in parsed_twice(SlowMoStrategy, algorithm="sgp", topology=[[0.5, 0.5], [0.5, 0.5]]):
        assert strategy.algorithm == Gossip([[0.5, 0.5], [0.5, 0.5]])


@pytest.mark.parametrize("kind", [SlowMoStrategy, pl.SlowMoStrategy])
def test_options_of_ddp_and_of_the_strategy_are_parsed(kind):
    ddp = {"find_unused_parameters": True, "broadcast_buffers": False, "bucket_cap_mb": 5}
    options = {"ddp_comm_hook": path_of(default_hooks.fp16_compress_hook), "processes_per_worker": "all", "timeout": 90}
    options["elastic"] = {"class_path": "lightning_slowmo.Elastic", "init_args": {"address": "localhost:1", "grace": 2}}
    for strategy in parsed_twice(kind, **ddp, **options):
        assert strategy._ddp_kwargs == ddp
        assert strategy._ddp_comm_hook is default_hooks.fp16_compress_hook
        assert (strategy.sync_timeout, strategy.elastic.grace) == (timedelta(seconds=90), 2)


def test_flags_give_settings_and_the_saved_file_has_no_others(tmp_path):
    flags = ["algorithm=lean", "sync_every=24", "outer_lr=0.5", "qsdp.weight_bits=4"]
    strategy = "--trainer.strategy=lightning_slowmo.SlowMoModelParallelStrategy"
    first = cli(strategy, *(f"--trainer.strategy.{flag}" for flag in flags))
    first.parser.save(first.config, file := tmp_path / "config.yaml", skip_none=False, multifile=False)
    assert "slow_momentum" not in file.read_text()
    for made in (first, cli(f"--config={file}")):
        assert made.trainer.strategy.algorithm == type(PRESETS["lean"])(sync_every=24, outer_lr=0.5)
        assert made.trainer.strategy.qsdp == QSDP(weight_bits=4)


def test_a_setting_of_another_algorithm_is_refused():
    with pytest.raises((TypeError, ValueError), match="unexpected argument slow_momentum"):
        parsed_twice(SlowMoStrategy, algorithm="lean", slow_momentum=0.5)
