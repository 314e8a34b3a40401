"""Settings: from LightningCLI, by flags and YAML, from Hydra; and one clear error for those that are wrong."""

import re
import sys
from dataclasses import replace
from datetime import timedelta
from functools import partial

import hydra
import lightning as L
import pytest
import torch
from lightning.fabric import Fabric
from lightning.fabric import connector as fabric_connector
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.trainer.connectors import accelerator_connector
from omegaconf import OmegaConf

from lightning_slowmo import (
    PRESETS,
    QSDP,
    DiLoCo,
    LocalSGD,
    SignTopK,
    SimulatedStrategy,
    SlowMo,
    SlowMoCallback,
    SlowMoFabricStrategy,
    SlowMoModelParallelStrategy,
    SlowMoStrategy,
    SparseLoCo,
    SQuARM,
    local_steps,
    pl,
)
from tests.harness import run_trainers
from tests.strategies.command_line import cli
from tests.strategies.models import Regression, data, trainer

NESTED = """
trainer:
  accelerator: cpu
  devices: 1
  logger: false
  enable_checkpointing: false
  enable_progress_bar: false
  max_steps: 7
  strategy:
    class_path: lightning_slowmo.SlowMoStrategy
    init_args:
      algorithm:
        class_path: lightning_slowmo.SlowMo
        init_args:
          base:
            class_path: lightning_slowmo.LocalSGD
            init_args: {sync_every: 2}
          sync_every: 6
          slow_momentum: 0.7
      sync_timeout: 0:10:00
      on_nonfinite: skip
"""


@pytest.mark.parametrize(
    ("arguments", "algorithm"),
    [
        (["--trainer.strategy=slowmo"], SlowMo()),
        (["--trainer.strategy=diloco_spawn"], DiLoCo()),
        (["--trainer.strategy.class_path=lightning_slowmo.SlowMoStrategy"], SlowMo()),
        (
            [
                "--trainer.strategy=lightning_slowmo.SlowMoStrategy",
                "--trainer.strategy.algorithm=lean",
                "--trainer.strategy.sync_every=6",
                "--trainer.strategy.dict_kwargs.outer_lr=1.0",
            ],
            replace(PRESETS["lean"], sync_every=6, outer_lr=1.0),
        ),
        (["--trainer.strategy=lightning_slowmo.SlowMoStrategy", "--trainer.strategy.algorithm=diloco"], DiLoCo()),
        (["--trainer.strategy=lightning_slowmo.SlowMoStrategy", "--trainer.strategy.algorithm=SQuARM"], SQuARM()),
        (
            ["--trainer.strategy=lightning_slowmo.SlowMoStrategy", "--trainer.strategy.algorithm=SparseLoCo"],
            SparseLoCo(),
        ),
        (
            [
                "--trainer.strategy=lightning_slowmo.SlowMoStrategy",
                "--trainer.strategy.algorithm=lightning_slowmo.SQuARM",
                "--trainer.strategy.algorithm.compressor=lightning_slowmo.compression.SignTopK",
                "--trainer.strategy.algorithm.compressor.fraction=0.1",
            ],
            SQuARM(compressor=SignTopK(0.1)),
        ),
        (
            [
                "--trainer.strategy=lightning_slowmo.SlowMoStrategy",
                "--trainer.strategy.algorithm=lightning_slowmo.SlowMo",
                "--trainer.strategy.algorithm.sync_every=3",
                "--trainer.strategy.algorithm.base=lightning_slowmo.LocalSGD",
                "--trainer.strategy.algorithm.base.sync_every=1",
            ],
            SlowMo(LocalSGD(1), sync_every=3),
        ),
    ],
)
def test_flags_of_lightning_cli_give_the_strategy(arguments, algorithm):
    strategy = cli(*arguments).trainer.strategy
    assert type(strategy) is SlowMoStrategy
    assert strategy.algorithm == algorithm


SHARDED = """
trainer:
  strategy:
    class_path: lightning_slowmo.SlowMoModelParallelStrategy
    init_args:
      algorithm: diloco
      workers: 2
      qsdp: {weight_bits: 8, gradient_bits: null}
"""


def test_flags_yaml_and_hydra_give_a_sharded_strategy_its_qsdp(tmp_path):
    name, file = "lightning_slowmo.SlowMoModelParallelStrategy", tmp_path / "config.yaml"
    file.write_text(SHARDED)
    flags = [f"--trainer.strategy={name}", "--trainer.strategy.qsdp.gradient_bits=4"]
    nested = {"_target_": "lightning_slowmo.QSDP", "weight_bits": 4}
    made = {
        QSDP(8, None): cli(f"--config={file}").trainer.strategy,
        QSDP(8, 4): cli(*flags).trainer.strategy,
        QSDP(4, 8): hydra.utils.instantiate(OmegaConf.create({"_target_": name, "qsdp": nested})),
    }
    for qsdp, strategy in made.items():
        assert type(strategy) is SlowMoModelParallelStrategy
        assert strategy.qsdp == qsdp


def test_yaml_of_lightning_cli_gives_the_nested_algorithm_and_trains(tmp_path):
    file = tmp_path / "config.yaml"
    file.write_text(NESTED)
    made = LightningCLI(Regression, args=[f"--config={file}"], run=False, save_config_callback=None)
    strategy = made.trainer.strategy
    assert strategy.algorithm == SlowMo(LocalSGD(2), sync_every=6, slow_momentum=0.7)
    assert strategy.sync_timeout.total_seconds() == 600
    made.trainer.fit(made.model, data(0))
    assert made.trainer.global_step == 7
    assert strategy.report.count == 3  # after 2, 4 and 6 steps


def test_hydra_instantiates_the_strategy_with_its_nested_algorithm():
    config = OmegaConf.create(
        {
            "_target_": "lightning_slowmo.SlowMoStrategy",
            "algorithm": {
                "_target_": "lightning_slowmo.SlowMo",
                "sync_every": 8,
                "base": {"_target_": "lightning_slowmo.LocalSGD", "sync_every": 4},
            },
            "sync_timeout": {"_target_": "datetime.timedelta", "minutes": 2},
        }
    )
    strategy = hydra.utils.instantiate(config)
    assert type(strategy) is SlowMoStrategy
    assert strategy.algorithm == SlowMo(LocalSGD(4), sync_every=8)
    assert strategy.sync_timeout.total_seconds() == 120
    assert hydra.utils.instantiate({"_target_": "lightning_slowmo.SlowMoStrategy"}).algorithm == SlowMo()


# Wrong settings -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "named", "answer"),
    [
        (("allreduce",), {"sync_every": 12}, "sync_every=12. Allowed are .*algorithm, .* settings of AllReduce"),
        (
            ("lean",),
            {"bits": 4},
            r"belongs to the compressor: compressor=Uniform\(bits=4, bucket=512, fit_range=True\)",
        ),
        (("slowmo_sgp",), {"topology": "ring"}, r"belongs to the base: base=Gossip\(topology='ring'"),
        (("lean",), {"num_nodes": 2}, r"beside the strategy: Trainer\(strategy=..., num_nodes=2\)"),
        ((), {"sync_timout": 3}, "Did you mean sync_timeout"),
        ((), {"momentum": 0.5}, "Did you mean slow_momentum"),
        ((), {"zeal": 3}, "zeal=3. Allowed are sync_timeout, .*algorithm, .* settings of SlowMo: base, sync_every"),
        (("lean", 6), {}, "positional arguments but 3 were given"),
    ],
)
def test_an_unknown_argument_is_refused_with_a_suggestion(arguments, named, answer):
    with pytest.raises(TypeError, match=answer):
        SlowMoStrategy(*arguments, **named)


@pytest.mark.parametrize("make", [SlowMoStrategy, SlowMoFabricStrategy, SlowMo])
@pytest.mark.parametrize(
    ("name", "answer"),
    [
        ("slowmo_frequency", "FairScale's SlowMo: write SlowMo(sync_every=3)"),
        ("localsgd_frequency", "SlowMo(base=LocalSGD(sync_every=3), sync_every=...)"),
        ("nprocs_per_node", "processes_per_worker=3"),
        ("warmup_steps", "PostLocal(start=3, every=...)"),
        ("freeze_step", "APMSqueeze(warmup_steps=3)"),
        ("synch_freq", "Gossip(overlap=k)"),
        ("cuda_aware", "process_group_backend='nccl'"),
        ("exp_avg_mask", "masks elements without gradients"),
    ],
)
def test_an_argument_of_another_library_is_translated(make, name, answer):
    with pytest.raises(TypeError, match=f"{name}.*{re.escape(answer)}"):
        make(**{name: 3})


def test_an_argument_that_another_library_also_has_stays_valid():
    assert SlowMoStrategy("apmsqueeze", warmup_steps=3).algorithm.warmup_steps == 3


def in_a_loop(name, **settings):
    model = torch.nn.Linear(2, 1)
    with local_steps(model, torch.optim.SGD(model.parameters(), 0.1), name, **settings) as steps:
        return steps.engine


PLACES = {
    "Trainer": SlowMoStrategy,
    "pytorch_lightning": pl.SlowMoStrategy,
    "simulated": partial(SimulatedStrategy, workers=2),
    "Fabric": SlowMoFabricStrategy,
    "transformers": SlowMoCallback,
    "any loop": in_a_loop,
}
"""Everything that takes the name of a preset, but for shards, which ``lean`` does not go with."""


@pytest.mark.parametrize("place", PLACES)
def test_keyword_settings_override_only_their_fields_of_a_preset(place):
    make = PLACES[place]
    assert make("lean").algorithm == PRESETS["lean"]
    every_six = replace(PRESETS["lean"], sync_every=6)
    assert make("lean", sync_every=6).algorithm == every_six
    assert make("lean", sync_every=6, outer_lr=1.0).algorithm == replace(every_six, outer_lr=1.0)
    with pytest.raises(TypeError, match="Did you mean sync_every"):
        make("lean", sync_evry=6)
    with pytest.raises(ValueError, match="sync_every must be an integer of at least 1"):
        make("lean", sync_every=0)
    with pytest.raises(ValueError, match="on_nonfinite must be 'raise' or 'skip'"):
        make("lean", on_nonfinite="ignore")


def test_keyword_settings_override_a_sharded_preset():
    strategy = SlowMoModelParallelStrategy("slowmo", workers=2, sync_every=6)
    assert strategy.algorithm == SlowMo(sync_every=6)
    with pytest.raises(TypeError, match=r"SlowMoModelParallelStrategy got .* Did you mean workers"):
        SlowMoModelParallelStrategy("slowmo", workrs=2)


@pytest.mark.parametrize(
    ("arguments", "answer"),
    [
        (
            {"algorithm": "slomo"},
            "Did you mean 'slowmo'.* one of these names: quantized, slowmo, lean, diloco, local_sgd, all",
        ),
        ({"algorithm": DiLoCo}, r"not a class: write DiLoCo\(\)"),
        ({"algorithm": 3}, "Unknown algorithm 3"),
        ({"offload_slow_state": True}, "offload_slow_state must be 'cpu' or None"),
        ({"elastic": "host:29400"}, r"elastic must be .*Elastic\('host:29400'\)"),
        ({"ddp_kwargs": {"bucket_cap_mb": 25}}, "need processes_per_worker"),
        *(({"timeout": value}, "timeout must be") for value in (0, True, float("nan"), "1 min", timedelta(0))),
    ],
)
def test_an_invalid_value_is_refused_at_construction(arguments, answer):
    with pytest.raises(ValueError, match=answer):
        SlowMoStrategy(**arguments)


def test_timeouts_may_be_seconds():
    assert SlowMoStrategy(timeout=60).sync_timeout == timedelta(minutes=1)
    assert SlowMoStrategy(sync_timeout=timedelta(minutes=1)).sync_timeout == timedelta(minutes=1)


def test_a_notebook_takes_the_name_of_a_preset(monkeypatch):
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    for connector in (accelerator_connector, fabric_connector):  # which have looked when they were imported
        monkeypatch.setattr(connector, "_IS_INTERACTIVE", True)
    strategies = [
        L.Trainer(strategy=each, devices=2, accelerator="cpu").strategy for each in ("lean", SlowMoStrategy())
    ]
    strategies.append(Fabric(strategy="lean", devices=2, accelerator="cpu").strategy)
    assert [each.launcher._start_method for each in strategies] == ["fork"] * 3


@pytest.mark.parametrize(
    ("workers", "options", "warning"),
    [
        (2, {"max_steps": 5}, "5 steps and sync_every is 6"),
        (1, {"max_steps": 7}, "one worker, so nothing is averaged"),
        (2, {"fast_dev_run": True}, ""),
        (1, {"fast_dev_run": True}, ""),
    ],
)
def test_a_fit_without_a_sync_warns_except_with_fast_dev_run(recwarn, workers, options, warning):
    trainer(1, SimulatedStrategy("lean", workers=workers), **options).fit(Regression(), data(0))
    ours = [str(each.message) for each in recwarn if "average" in str(each.message)]
    assert bool(ours) == bool(warning)
    assert warning in "".join(ours)


class Counted(Regression):
    """Counts how often it was trained."""

    steps = 0

    def training_step(self, batch, batch_idx):
        Counted.steps += 1
        return super().training_step(batch, batch_idx)


class OneFrozen(Counted):
    def __init__(self):
        super().__init__()
        self.net[0].bias.requires_grad_(False)


def make_mistakes(rank):
    """Train with settings that differ between ranks; return what each rank is told."""
    first = rank == 0
    mistakes = {
        "width": (LocalSGD(), Counted(hidden=4 + rank)),
        "dtype": (LocalSGD(), Counted() if first else Counted().double()),
        "frozen": (LocalSGD(), Counted() if first else OneFrozen()),
        "period": (LocalSGD(4 + rank), Counted()),
        "algorithm": (LocalSGD() if first else SlowMo(), Counted()),
    }
    told = {}
    for name, (algorithm, module) in mistakes.items():
        try:
            trainer(2, SlowMoStrategy(algorithm)).fit(module, data(rank))
            told[name] = "no error"
        except Exception as error:
            told[name] = f"{type(error).__name__}: {error}"
    return told, Counted.steps


@pytest.mark.processes
def test_settings_that_differ_between_ranks_are_one_error_on_all_before_training():
    (first, steps), (second, steps_there) = run_trainers(2, make_mistakes)
    assert first == second
    assert steps == steps_there == 0
    assert "The model differs between workers: net.0.weight is [4, 5]" in first["width"]
    assert "differs between workers: net.0.bias (trained in group 0 of optimizer 0) is of shape [4]" in first["frozen"]
    assert "net.0.weight is [4, 5] torch.float32 on rank 0 and [4, 5] torch.float64 on rank 1" in first["dtype"]
    assert "LocalSGD(sync_every=4" in first["period"]
    assert "SlowMo(" in first["algorithm"]
