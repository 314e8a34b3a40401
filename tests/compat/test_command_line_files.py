"""The files that LightningCLI has saved with earlier versions give the same strategies."""

from pathlib import Path

import pytest
import yaml

from lightning_slowmo import Lean, SlowMo, SlowMoStrategy
from lightning_slowmo.runtime.saved_arguments import RETIRED_KEYS
from tests.strategies.command_line import cli

HERE = Path(__file__).parent

STRATEGIES = (HERE / "cli_strategies_of_0.17.yaml").read_text()
"""What 0.17 has saved of each strategy of the Trainer, with ``Lean(sync_every=6)`` where it takes an algorithm."""


def reading(text, folder):
    (folder / "config.yaml").write_text(text)
    return cli(f"--config={folder / 'config.yaml'}")


@pytest.mark.parametrize("file", sorted(HERE.glob("cli_of_*.yaml")), ids=lambda file: file.stem)
def test_a_whole_file_loads_with_the_value_of_a_renamed_key(file, tmp_path):
    text = file.read_text().replace("workers_per_node: null", "workers_per_node: all")
    strategy = reading(text, tmp_path).trainer.strategy
    assert strategy.algorithm == SlowMo(sync_every=12, slow_momentum=0.5)
    assert (strategy.options.on_nonfinite, strategy.options.processes_per_worker) == ("skip", "all")


@pytest.mark.parametrize("index", range(5))
def test_each_strategy_of_0_17_loads(index, tmp_path):
    saved = yaml.safe_load(STRATEGIES.replace("as_far: null", "as_far: false"))[index]
    strategy = reading(yaml.safe_dump({"trainer": {"strategy": saved}}), tmp_path).trainer.strategy
    assert f"lightning_slowmo.{type(strategy).__name__}" == saved["class_path"]
    if "algorithm" in saved["init_args"]:
        assert strategy.algorithm == Lean(sync_every=6, match_row_norms=False)


def test_a_file_with_a_retired_key_is_saved_such_that_it_loads_again(tmp_path):
    text = (HERE / "cli_of_0.17.yaml").read_text().replace("workers_per_node: null", "workers_per_node: all")
    made = reading(text, tmp_path)
    saved = made.parser.dump(made.config, skip_none=False)
    assert reading(saved, tmp_path).trainer.strategy.options.processes_per_worker == "all"


@pytest.mark.parametrize(("kind", "key"), [(Lean, "divided"), (Lean, "as_far"), (SlowMoStrategy, "workers_per_node")])
def test_a_program_cannot_pass_a_retired_key(kind, key):
    with pytest.raises(TypeError, match=f"unexpected .*{key}"):
        kind(**{key: True})


def test_retired_keys_are_not_saved():
    made = cli(
        "--trainer.strategy=lightning_slowmo.SlowMoStrategy", "--trainer.strategy.algorithm=lightning_slowmo.Lean"
    )
    saved = made.parser.dump(made.config, skip_none=False)
    assert "match_row_norms" in saved
    assert not [key for key in RETIRED_KEYS if key in saved]
