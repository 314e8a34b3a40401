"""``strategy=allreduce`` with the files of ``conf/compressor``."""

import pytest

from lightning_slowmo import Sign
from recipes.configuration.composition import settings_of
from recipes.report import runs
from recipes.report.predicted import Network
from tests.recipes.small_runs import train_here

COMPRESSOR = "compressor@strategy.algorithm.compressor"


def test_a_compressed_run_is_counted_and_predicted_as_an_all_gather(tmp_path):
    for name in ("none", "sign"):
        overrides = "strategy=allreduce", f"{COMPRESSOR}={name}", "optimizer=adam"
        train_here(tmp_path / name, *overrides, "trainer.workers=4", "trainer.max_epochs=1")
    (problem,), _ = runs.group(runs.find([tmp_path])[0])
    exact, signs = problem.groups
    size, steps = signs.record.parameters, signs.record.steps
    assert exact.payload_mb == pytest.approx(steps * 1.5 * 4 * size / 1e6, rel=1e-3)
    assert signs.payload_mb == pytest.approx(steps * 3 * Sign().payload_bytes([size]) / 1e6, rel=0.05)
    sending = 8e6 * signs.payload_mb / steps / 1e7
    assert Network(1e7, 0.01, step=0.1).seconds_per_step(signs) == pytest.approx(0.1 + sending + 0.01)


def test_without_a_compressor_a_run_has_the_settings_of_earlier_releases():
    plain = settings_of(["strategy=allreduce"])
    assert settings_of(["strategy=allreduce", f"{COMPRESSOR}=none"]) == plain
    assert [key for key in plain if key.startswith("strategy.algorithm.")] == ["strategy.algorithm._target_"]


def test_allreduce_does_not_take_the_compressor_of_the_strategy_that_it_replaces(tmp_path):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment/signs.yaml").write_text(
        f"# @package _global_\ndefaults:\n  - override /strategy: diloco\n  - override /{COMPRESSOR}: sign\n"
    )
    typed = [f"--config-dir={tmp_path}", "experiment=signs", "strategy=allreduce"]
    assert "strategy.algorithm.compressor._target_" not in settings_of(typed)
    assert settings_of([*typed, f"{COMPRESSOR}=top_k"])["strategy.algorithm.compressor._target_"].endswith(".TopK")
