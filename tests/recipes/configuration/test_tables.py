"""Tables as YAML files, replaced strategies, and what the runs of a table print."""

import re
from pathlib import Path

import pytest
import torch
from hydra.errors import HydraException
from hydra.utils import instantiate
from omegaconf import OmegaConf
from torchvision import datasets

from lightning_slowmo import PRESETS
from recipes.configuration import config as configuration
from recipes.configuration.composition import settings_of
from recipes.configuration.paper import departures
from recipes.configuration.tables import CONF, TABLES, Table, read_table, rows
from recipes.images import MNIST
from recipes.reproduce.__main__ import main
from tests.recipes.data import write_mnist
from tests.recipes.outputs import commands
from tests.recipes.small_runs import configuration as configured
from tests.recipes.small_runs import train_here

pytestmark = pytest.mark.usefixtures("without_rendering")

EXPERIMENT = "# @package _global_\ndefaults:\n  - digits/_base\n  - override /trainer: simulated\n"


@pytest.fixture
def my_conf(tmp_path):
    for name, text in {
        "experiment/small.yaml": EXPERIMENT + "trainer:\n  devices: 2\n  max_steps: 12\n  val_check_interval: 2\n",
        "table/mine.yaml": "title: Mine\nseeds: [5]\nrows:\n  - small\n  - small strategy=sgp\nreport: --target 5\n",
    }.items():
        (tmp_path / "my conf" / name).parent.mkdir(parents=True)
        (tmp_path / "my conf" / name).write_text(text)
    return str(tmp_path / "my conf")


def test_a_table_of_a_custom_folder_is_listed_and_its_commands_name_the_folder(my_conf, capsys):
    main(["--list", "--config-dir", my_conf])
    assert re.search(r"^mine +Mine; seeds 5$", capsys.readouterr().out, re.M)
    _, second = commands(capsys, "mine", "--config-dir", my_conf)
    assert second[4:8] == [f"--config-dir={my_conf}", "experiment=small", "strategy=sgp", "seed=5"]


@pytest.mark.processes
@pytest.mark.parametrize("launch", [[], pytest.param(["trainer=cpu"], marks=pytest.mark.slow)])
def test_a_table_prints_one_line_per_run_and_one_report(launch, my_conf, tmp_path, capfd):
    words = ["mine", "--config-dir", my_conf, "--folder", str(tmp_path), "logger=wandb", *launch]
    main(words)
    output = capfd.readouterr()
    seeds, data, first, second, title, *_ = output.out.splitlines()
    assert seeds == "# Seeds of each row: 5"
    assert data == "# Data: 10 classes, 1,438 training images, 359 test images."
    assert re.fullmatch(r"# 1/2 small_seed_5: test/accuracy [\d.]+ after 12 steps, \d+ s", first)
    assert second.startswith("# 2/2 small_sgp_seed_5: ")
    assert title == "# Mine"
    assert "until val/accuracy ≥ 5 " in output.out
    assert output.err == ""
    splits = [path.read_text().count("In all, this process has") for path in tmp_path.glob("mine/*/seed_5/train.log")]
    assert splits == ([1, 1] if launch else [0, 0])  # simulated workers have no link
    assert [path.parent.name for path in tmp_path.rglob("index.html")] == ["report"]
    assert len(list(tmp_path.glob("mine/*/seed_5/wandb/offline-run-*"))) == 2
    main(words)
    assert capfd.readouterr().out.startswith(f"{seeds}\n# 2 of 2 runs have already finished\n# Mine")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("title: No rows", "it needs rows"),
        ("rows: [a]\nseed: 1", "may have only the keys rows, title, seeds, report"),
        ("rows: digits/ddp", r"rows must be list\[str\]"),
        ("rows: [a]\nseeds: [one]", "each of its seeds must be int"),
        ("rows: [experiment=digits/sgp]", "bare name of an experiment, such as digits/sgp"),
        ("rows: ['a optimizer.lr=0.1,0.2']", "write one row for each"),
        ("rows: [a]\ncost: {hours: 1}", "cost needs device, steps"),
        ("rows: [a]\ncost: {device: GPU, steps: 1, data_gb: 1, run_gb: 1, simulated: {}}", "cost.simulated needs"),
        ("rows: [a", "while parsing"),
    ],
)
def test_a_file_that_is_no_table_is_named(text, message, tmp_path):
    (tmp_path / "bad.yaml").write_text(text)
    with pytest.raises(ValueError, match=rf"bad\.yaml is not a table: .*{message}"):
        read_table(tmp_path / "bad.yaml")


def test_an_unknown_table_is_an_error_with_the_known_ones(capsys):
    with pytest.raises(SystemExit):
        main(["mine"])
    assert re.search("There is no table 'mine': choose from .*digits.* or give --config-dir", capsys.readouterr().err)


def test_every_laptop_table_has_a_lean_row():
    laptop = [name for name in TABLES if name.startswith("mnist_")] + ["digits", "cifar10_small", "multi30k", "text"]
    assert [name for name in laptop if f"{name}/lean" not in TABLES[name].experiments] == []


@pytest.mark.parametrize(
    ("experiment", "strategy"),
    [
        ("digits/slowmo", "lean"),
        ("digits/slowmo", "sgp"),
        ("choco/qsgd_4bit", "local_sgd"),
        ("choco/top_1", "qprsgd"),
        ("text/slowmo_fsdp", "diloco"),
        ("imagenet/slowmo_sgp", "allreduce"),
    ],
)
def test_a_strategy_replaces_the_experiments_with_its_own_settings(experiment, strategy, tmp_path):
    config = configured(tmp_path, [f"experiment={experiment}", f"strategy={strategy}"])
    configuration.check(config)
    assert instantiate(config.strategy, _convert_="all").algorithm == PRESETS[strategy]
    assert config.strategy.processes_per_worker == ("all" if experiment.startswith("imagenet") else None)


@pytest.mark.parametrize("experiment", ["digits/slowmo", "choco/sign", "imagenet/sgp"])
def test_ddp_replaces_any_strategy(experiment, tmp_path):
    assert set(configured(tmp_path, [f"experiment={experiment}", "strategy=ddp"]).strategy) == {"_target_", "timeout"}


def test_settings_carry_over_if_the_new_strategy_has_them_all_and_overrides_always_apply():
    carried = settings_of(["experiment=cifar10/slowmo_local_sgd", "strategy=slowmo_sgp"])
    assert (carried["strategy.algorithm.sync_every"], carried["strategy.algorithm.slow_momentum"]) == (12, 0.7)
    replaced = ["experiment=digits/slowmo", "strategy=local_sgd"]
    assert settings_of([*replaced, "strategy.algorithm.sync_every=5"])["strategy.algorithm.sync_every"] == 5
    with pytest.raises(HydraException, match="slow_momentum"):
        settings_of([*replaced, "strategy.algorithm.slow_momentum=0.3"])


@pytest.mark.parametrize(
    ("table", "options", "expected"),
    [
        ("imagenet", [], {"--gpus-per-node=8", "--cpus-per-task=9"}),
        ("digits", [], {"--cpus-per-task=4"}),
        ("imagenet", ["--sbatch=--gres=gpu:a100:8", "--sbatch=-c12"], {"--gres=gpu:a100:8", "-c12"}),
    ],
)
def test_slurm_jobs_request_the_gpus_and_cpus_of_their_configuration(table, options, expected, capsys):
    (words,) = commands(capsys, table, "--rows", f"^{table}_sgp$", "--seeds", "1", "--launch", "slurm", *options)
    assert {word for word in words[:-2] if re.match("--gpus|--gres|--cpus|-c", word)} == expected


def test_a_request_for_fewer_gpus_than_devices_is_queued_with_a_warning(capsys):
    options = "--rows ^imagenet_sgp$ --seeds 1 --launch slurm --sbatch=--gres=gpu:1"
    with pytest.warns(UserWarning, match="requests 1 of the 8 GPUs"):
        (words,) = commands(capsys, "imagenet", *options.split())
    assert "--gres=gpu:1" in words


def test_choco_has_the_settings_of_its_authors_code(tmp_path):
    config = configured(tmp_path, ["experiment=choco/qsgd_4bit"])
    assert (config.optimizer.lr, config.optimizer.lr * config.schedule.warmup_from) == (1.6, 0.1)
    assert instantiate(config.strategy.algorithm.compressor)._s == 2**4 - 1
    network = instantiate(config.model.network)
    assert sum(p.numel() for p in network.parameters()) == 269_722 + (16 + 2) * 32 + (32 + 2) * 64
    assert network(torch.zeros(2, 3, 32, 32)).shape == (2, 10)


def test_mnist_is_downloaded_once_and_the_training_set_is_tested_too(tmp_path, monkeypatch):
    downloads = []

    def download(dataset):
        downloads.append(dataset.root)
        write_mnist(Path(dataset.root))

    monkeypatch.setattr(datasets.MNIST, "download", download)
    with pytest.raises(FileNotFoundError, match=r"missing or damaged: .* data\.download=true"):
        MNIST(str(tmp_path / "data"), download=False).prepare_data()
    overrides = ["experiment=mnist_squarm/squarm_sgd", f"data.root={tmp_path}/data", "data.batch_size=4"]
    overrides += ["trainer.val_check_interval=4"]
    for _ in range(2):
        record = train_here(tmp_path / "run", *overrides)
    assert len(downloads) == 1
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["MNIST"]
    assert record.metrics["train_set/loss"] != record.metrics["test/loss"] == record.metrics["val/loss"]


def test_every_all_reduce_row_uses_ddp_on_processes():
    files = [path for path in (CONF / "experiment").rglob("*.yaml") if "/strategy: allreduce" in path.read_text()]
    assert len(files) >= 8
    for path in files:
        row = f"experiment={path.parent.name}/{path.stem}"
        assert settings_of([row, "trainer=cpu"])["strategy._target_"].endswith(".DDPStrategy"), row


@pytest.mark.parametrize(
    "choice", ["strategy=allreduce", "strategy.use_ddp=false", "trainer=simulated trainer.accumulate_grad_batches=8"]
)
def test_an_all_reduce_row_without_ddp_is_still_the_papers(choice):
    settings = settings_of(["experiment=imagenet/ar_sgd", *choice.split()])
    assert settings["strategy.algorithm._target_"] == "lightning_slowmo.AllReduce"
    assert departures("imagenet/ar_sgd", settings, 32) == []


def test_wmt16_has_fairseqs_large_batch_settings():
    settings = settings_of(["experiment=wmt16/ar_adam"])
    assert (settings["data.max_tokens"], settings["optimizer.lr"]) == (3584, 1e-3)


@pytest.mark.parametrize("table", ["cifar10", "cifar10_scaled", "cifar10_gossip", "cifar10_fit", "imagenet"])
def test_the_osgp_rows_of_slowmos_tables_have_the_authors_form(table):
    for row, place in (("osgp", "strategy.algorithm"), ("slowmo_osgp", "strategy.algorithm.base")):
        settings = settings_of([f"experiment={table}/{row}"])
        assert (settings[f"{place}.overlap"], settings[f"{place}.order"]) == (0, "combine_while_adapt")


def test_the_authors_form_of_osgp_does_not_carry_over_to_another_strategy():
    for row, other in (("osgp", "sgp"), ("slowmo_osgp", "slowmo_sgp")):
        replaced = settings_of([f"experiment=cifar10/{row}", f"strategy={other}"])
        assert replaced == settings_of([f"experiment=cifar10/{other}"])
    assert settings_of(["strategy=osgp"])["strategy.algorithm.overlap"] == 1


def rows_of_sweep(my_conf, params, row="swept", **hydra):
    """Return the rows of a table over an experiment with these ``hydra.sweeper.params``, by their names."""
    section = OmegaConf.to_yaml({"hydra": {"sweeper": {"params": params}, **hydra}})
    Path(my_conf, "experiment/swept.yaml").write_text(EXPERIMENT + section)
    return {each.name: each for each in rows(Table("", (row,), (1,), config_dir=my_conf))}


@pytest.mark.parametrize("mode", [{}, {"mode": "MULTIRUN"}])
@pytest.mark.parametrize(
    ("key", "values", "expected"),
    [
        ("optimizer.lr", "1e-2,0.30", {"1e-2": 0.01, "0.30": 0.3}),
        ("optimizer.lr", "choice(0.01,0.3)", {"0.01": 0.01, "0.3": 0.3}),
        ("strategy.algorithm.sync_every", "range(6,13,6)", {"6": 6, "12": 12}),
        ("++data.std", "[1,2],[3]", {"_1_2_": [1, 2], "_3_": [3]}),
        ("++model.note", "'a,b'", {"_a_b_": "a,b"}),
        ("strategy", "glob(sgp)", {"sgp": None}),
    ],
)
def test_a_table_has_a_row_for_each_value_that_hydra_reads_in_a_sweep(key, values, expected, mode, my_conf):
    found = rows_of_sweep(my_conf, {key: values}, **mode)
    got = {name: settings_of(row.overrides).get(key.lstrip("+")) for name, row in found.items()}
    assert got == {f"swept_{name}": value for name, value in expected.items()}


def test_the_overrides_of_a_row_and_the_seeds_of_its_table_replace_those_of_a_sweep(my_conf):
    (row,) = rows_of_sweep(my_conf, {"optimizer.lr": "0.01,0.3", "seed": "1,2"}, "swept optimizer.lr=0.2").values()
    assert (row.name, settings_of(row.overrides)["optimizer.lr"]) == ("swept_0.2", 0.2)


def test_a_table_leaves_out_the_search_of_a_file_that_is_also_a_single_run_and_refuses_any_other(my_conf):
    search = {"optimizer.lr": "interval(0.01,0.3)"}
    with pytest.raises(ValueError, match=r"swept sweeps over optimizer.lr=interval.* List the values"):
        rows_of_sweep(my_conf, search, mode="MULTIRUN")
    with pytest.warns(UserWarning, match="trains swept without its search"):
        assert list(rows_of_sweep(my_conf, search)) == ["swept"]
