"""Unreadable custom config files and unused keys are rejected before training."""

import pytest
from hydra import compose, initialize_config_dir
from omegaconf import open_dict

from recipes.configuration.config import check_files, check_names
from tests.recipes.small_runs import CONF

HEADER = "# @package _global_\n"
MINE = "defaults: [digits/_base]\noptimizer: {lr: 0.25}\n"


def composed(folder, text):
    """Compose a custom experiment with this text."""
    (folder / "experiment/digits").mkdir(parents=True)
    (folder / "experiment/digits/mine.yaml").write_text(text, encoding="utf-8")
    overrides = ["experiment=digits/mine", f"hydra.searchpath=[file://{folder}]"]
    with initialize_config_dir(str(CONF), version_base="1.3"):
        config = compose("train", overrides, return_hydra_config=True)
    with open_dict(config):
        config.run.experiment = config.hydra.runtime.choices.experiment
        del config["hydra"]
    return config


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("# Grüße".encode("cp1252"), "codec can't decode byte 0xfc"),
        (HEADER.encode("utf-16"), "codec can't decode byte 0xff"),
        (b"optimizer:\n\tlr: 0.25\n", "line 2"),
    ],
)
def test_a_file_that_hydra_cannot_read_is_named(content, message, tmp_path):
    path = tmp_path / "experiment/digits/mine.yaml"
    path.parent.mkdir(parents=True)
    path.write_bytes(content)
    with pytest.raises(SystemExit, match=f"(?s)mine.yaml cannot be read as YAML in UTF-8: .*{message}"):
        check_files(["--config-dir", str(tmp_path), "experiment=digits/mine", "seed=1"])
    check_files(["experiment=digits/mine", "--config-dir", str(tmp_path / "experiment"), "--multirun"])


@pytest.mark.parametrize("before", ["\ufeff", "# Mine\n", "---\n"])
def test_an_experiment_whose_header_hydra_would_not_see_is_named(before, tmp_path):
    path = tmp_path / "experiment/digits/mine.yaml"
    path.parent.mkdir(parents=True)
    text = HEADER + "defaults: [digits/_base, override /strategy: slowmo]\n"  # Hydra would say that it cannot override
    asked = ["--config-dir", str(tmp_path), "experiment=digits/mine"]
    path.write_text(text, encoding="utf-8")
    check_files(asked)
    path.write_text(before + text, encoding="utf-8")
    with pytest.raises(SystemExit, match=r"mine\.yaml would change nothing: .* must be its first"):
        check_files(asked)


@pytest.mark.parametrize("text", [HEADER + MINE, (HEADER + MINE).replace("0.25", '"${rate}"') + "rate: 0.25\n"])
def test_settings_that_are_read_are_accepted(text, tmp_path):
    config = composed(tmp_path, text)
    check_names(config)
    assert config.optimizer.lr == 0.25


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "\ufeff" + HEADER + MINE,
            "experiment=digits/mine would change nothing: it lacks the line `# @package _global_`",
        ),
        ("# Mine\n" + HEADER + MINE, "must be its first"),
        ("---\n" + HEADER + MINE, "must be its first"),
        (MINE, "must be its first"),
        (
            HEADER + MINE.replace("optimizer", "optimiser"),
            r"optimiser is not known: there are data, .*mean optimizer\?",
        ),
        (HEADER + MINE + "trainer.max_epochs: 3\n", r"trainer\.max_epochs is not known"),
        (HEADER + MINE + "rate: 0.25\n", "rate is not known"),
        (
            HEADER + MINE + "machines: {device: 3}\n",
            r"machines\.device is not known: there are workers, batch, num_nodes",
        ),
    ],
)
def test_settings_that_nothing_reads_are_refused(text, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        check_names(composed(tmp_path, text))
