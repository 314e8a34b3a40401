"""What the strategies need inside of Lightning: the table has all of it, and this version of Lightning, too."""

import ast
import re
from pathlib import Path

import lightning
import pytest
from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint, WeightAveraging
from lightning.pytorch.loops import _FitLoop, _TrainingEpochLoop
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy, StrategyRegistry

import lightning_slowmo
from lightning_slowmo.strategies.lightning_patches import LIGHTNING_INTERNALS, missing
from tests.strategies.models import Regression, data, trainer

KINDS = {
    "StrategyRegistry": lambda: StrategyRegistry,
    "ModelCheckpoint": ModelCheckpoint,
    "WeightAveraging": WeightAveraging,
    "AsyncCheckpointIO": AsyncCheckpointIO,
    "DDPStrategy": DDPStrategy,
    "ModelParallelStrategy": ModelParallelStrategy,
    "Fabric's DDPStrategy": FabricDDPStrategy,
}


def ready():
    """A Trainer as a strategy finds it."""
    fitting = trainer(1, "slowmo", max_epochs=1, enable_checkpointing=True)
    fitting.strategy.connect(Regression())
    return fitting


def test_the_installed_lightning_has_every_private_attribute_that_is_used():
    assert LIGHTNING_INTERNALS.keys() == {"Trainer", *KINDS}
    assert missing("Trainer", ready()) == []
    for kind, each in KINDS.items():
        assert missing(kind, each()) == [], kind


def test_another_kind_of_checkpoint_callback_is_accepted(tmp_path):
    fitting = trainer(1, "slowmo", max_epochs=1, callbacks=[OnExceptionCheckpoint(tmp_path)], enable_checkpointing=True)
    fitting.fit(Regression(), data(0))
    assert isinstance(fitting.checkpoint_callback, OnExceptionCheckpoint)


@pytest.mark.parametrize(
    ("owner", "name"),
    [(_FitLoop, "setup_data"), (_TrainingEpochLoop, "_broadcast_sigterm_tensor"), (DDPStrategy, "_setup_model")],
)
def test_a_missing_private_attribute_is_an_error_with_the_tested_versions(owner, name, monkeypatch):
    for cls in owner.__mro__:
        if name in vars(cls):
            monkeypatch.delattr(cls, name)
    with pytest.raises(RuntimeError, match=rf"has no \S+{name} .* tested with 2\.6\.6.*pip install lightning=="):
        trainer(1, "slowmo", max_epochs=1).fit(Regression(), data(0))


def test_the_table_lists_every_private_attribute_that_is_used():
    """Each private name that a strategy takes from Lightning, or from its own base class, is in the table."""
    source = "\n".join(
        file.read_text()
        for part in ("pytorch", "fabric")
        for file in Path(lightning.__file__).with_name(part).rglob("*.py")
    )
    theirs = set(re.findall(r"(?:def |self\.)(_[a-z]\w*)\b(?= *[(:=])", source))
    inherited = {file: {*dir(DDPStrategy()), *dir(ModelParallelStrategy())} for file in ("trainer", "base", "sharded")}
    inherited["fabric"] = {*dir(FabricDDPStrategy())}
    listed = {name for rows in LIGHTNING_INTERNALS.values() for where, *_ in rows for name in where.split(".")}
    used = set()
    for file in Path(lightning_slowmo.__file__).with_name("strategies").glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Attribute) and re.match("_[a-z]", node.attr):
                own = ast.unparse(node.value) in ("self", "super()")
                used |= {node.attr} & (inherited.get(file.stem, set()) if own else theirs)
    assert len(used) > 15
    assert used <= listed
