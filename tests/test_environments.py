"""The package beside old or broken libraries, and on systems other than Linux, which these tests imitate."""

import subprocess
import sys

import pytest

from tests.docs.pages import ROOT, blocks_of
from tests.preloaded import python

FIT = """
import lightning as L, lightning_slowmo, pytest
from lightning.pytorch.demos.boring_classes import BoringModel
for name in ("slowmo", "quantized"):
    L.Trainer(strategy=name, accelerator="cpu", max_steps=2, barebones=True).fit(BoringModel())
"""

OLD_PYTORCH_LIGHTNING = f"""
import pytorch_lightning
pytorch_lightning.__version__ = "2.5.5"
del pytorch_lightning.callbacks.EMAWeightAveraging
{FIT}
with pytest.raises(ImportError, match="2.5.5 is installed"):
    pytorch_lightning.Trainer(strategy="slowmo", accelerator="cpu")
with pytest.raises(ImportError, match="upgrade pytorch-lightning"):
    import lightning_slowmo.pl
"""

BROKEN_PYTORCH_LIGHTNING_AND_NO_PRIVATE_NAMES = f"""
import pathlib, sys
import lightning.fabric.strategies.strategy, torch._dynamo, torch.distributed.checkpoint, torch.distributed.fsdp
pathlib.Path("pytorch_lightning.py").write_text("1 / 0")
sys.modules.pop("pytorch_lightning", None)
del lightning.fabric.strategies.strategy._BackwardSyncControl
del torch.distributed.tensor.placement_types._StridedShard
del torch.distributed.checkpoint._nested_dict.unflatten_state_dict
del torch._C._dynamo.eval_frame.get_eval_frame_callback
{FIT}
assert "lightning_slowmo.pl" not in sys.modules
from lightning_slowmo.communication.user_collectives import listening
from lightning_slowmo.checkpoints.sharded_folder import nested_dicts
with pytest.warns(UserWarning, match="get_eval_frame_callback"), listening(object(), torch.distributed.group.WORLD):
    torch.distributed.barrier()
with pytest.raises(RuntimeError, match="Sharded checkpoints need"):
    nested_dicts()
"""


@pytest.mark.parametrize(
    "program", [OLD_PYTORCH_LIGHTNING, BROKEN_PYTORCH_LIGHTNING_AND_NO_PRIVATE_NAMES], ids=["old", "broken"]
)
def test_an_unusable_library_costs_only_the_feature_that_needs_it(program, tmp_path):
    result = subprocess.run([python(), "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    "imports",
    [
        "import lightning_slowmo, lightning, pytorch_lightning",
        "import pytorch_lightning, lightning, lightning_slowmo",
        "from lightning_slowmo import SlowMoStrategy; import lightning, pytorch_lightning",
        "import lightning_slowmo.pl, lightning, pytorch_lightning",
    ],
)
def test_the_names_are_registered_in_any_order_of_imports(imports):
    program = f"""
import sys
for name in [name for name in sys.modules if name.partition(".")[0] in ("lightning", "pytorch_lightning")]:
    del sys.modules[name]  # the preloaded Python has them
{imports}
for loop in lightning.Trainer, lightning.Fabric, pytorch_lightning.Trainer:
    print(type(loop(strategy="lean", accelerator="cpu").strategy).__module__)
"""
    result = subprocess.run([python(), "-c", program], capture_output=True, text=True, timeout=240)
    assert [line.split(".")[-1] for line in result.stdout.split()] == ["trainer", "fabric", "pl"], result.stderr


def test_a_program_without_lightning_gets_the_packages_warnings():
    program = """
import torch
from lightning_slowmo import Lean, Workers
optimizer = torch.optim.Muon([torch.ones(4, 4, requires_grad=True)])
Lean().bind(optimizer, Workers.simulated(2)[0]).after_step()
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, cwd=ROOT)
    assert (result.returncode, "Muon" in result.stderr) == (0, True), result.stderr


OF_ANOTHER_PROJECT = """
import sys
from hydra.utils import instantiate
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel
from omegaconf import OmegaConf

assert "lightning_slowmo" not in sys.modules
quiet = dict(accelerator="cpu", max_steps=2, barebones=True)
if (way := sys.argv.pop()) == "hydra":
    trainer = instantiate({"_target_": "lightning.Trainer", **OmegaConf.load("hydra.yaml"), **quiet})
else:
    trainer = LightningCLI(BoringModel, args=[way], run=False, trainer_defaults=quiet).trainer
trainer.fit(BoringModel())
print(type(trainer.strategy.algorithm).__name__)
"""


@pytest.mark.parametrize(
    ("way", "algorithm"),
    [
        ("--config=cli.yaml", "Lean"),
        ("hydra", "Lean"),
        pytest.param(
            "--trainer.strategy.class_path=lightning_slowmo.QuantizedStrategy", "Quantized", marks=pytest.mark.slow
        ),
    ],
)
def test_the_guide_selects_a_strategy_in_a_program_that_does_not_import_the_package(way, algorithm, tmp_path):
    blocks = [block.body for block in blocks_of(ROOT / "docs/how-to/from-ddp.md") if block.language == "yaml"]
    for name, body in zip(("cli.yaml", "hydra.yaml"), blocks, strict=True):
        (tmp_path / name).write_text(body)
    words = [python(), "-c", OF_ANOTHER_PROJECT, way]
    result = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert result.stdout.endswith(f"{algorithm}\n"), result.stderr
