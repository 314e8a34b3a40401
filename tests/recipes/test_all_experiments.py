"""Every file of ``conf/experiment``: it composes, fits what it configures, says what it stands for, and trains."""

from importlib.util import find_spec
from itertools import product
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from recipes.configuration import config as configuration_check
from recipes.configuration.composition import settings_of
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import TABLES, rows
from recipes.report import summary
from recipes.report.runs import find, group
from recipes.storage.record import Record
from tests.recipes.data import write_mnist, write_tar, write_tree
from tests.recipes.rehearsal.expected import REHEARSALS, SMALL_ROWS
from tests.recipes.small_runs import CONF, configuration, configured, run_all

FOLDER = CONF / "experiment"
EXPERIMENTS = sorted(str(path.relative_to(FOLDER).with_suffix("")) for path in FOLDER.rglob("[!_]*.yaml"))
MULTI30K = {"multi30k", "multi30k_scaled", "multi30k_long"}
OWN = {"cifar10_small", "cifar10_scaled", "cifar10_gossip", "imagenet_scaled", "digits", "text", *MULTI30K}
OWN |= {"cifar10_long", "cifar10_fit", "cifar10_small_network", "squarm_scaled"}
OWN |= {f"mnist_{paper}" for paper in ("slowmo", "squarm", "qprsgd", "apmsqueeze")}
"""Folders of experiments that are no paper's."""

SMALL_NETWORK = ["model=resnet20", "model.network.depth=8", "model.network.width=4"]
"""Instead of the paper's, which the first experiment of each folder trains: the others differ in their strategy."""

TABLE_1 = {
    "cifar10": {"local_sgd", "osgp", "sgp", "ar_sgd"},
    "imagenet": {"local_sgd", "osgp", "sgp", "ar_sgd"},
    "wmt16": {"local_adam", "sgp", "ar_adam"},
}


def folder_of(experiment: str) -> str:
    return experiment.partition("/")[0]


def test_every_row_of_the_slowmo_papers_table_has_an_experiment():
    for data, bases in TABLE_1.items():
        there = {name.partition("/")[2] for name in EXPERIMENTS if folder_of(name) == data}
        with_slowmo = {f"slowmo_{base}" for base in bases if data != "wmt16" or base != "ar_adam"}
        assert bases | with_slowmo <= there


@pytest.mark.parametrize("experiment", TABLES["cifar10_small_network"].experiments)
def test_the_table_with_a_small_network_differs_from_the_papers_only_in_that_and_the_rate(experiment):
    ours = settings_of([f"experiment={experiment}"])
    theirs = settings_of([f"experiment=cifar10/{experiment.partition('/')[2]}", "trainer=simulated"])
    changed = {key for key in ours | theirs if ours.get(key) != theirs.get(key)}
    without_effect = {"model.channels_last", "trainer.check_val_every_n_epoch"}
    assert {key for key in changed if not key.startswith("model.network.")} - without_effect == {"optimizer.lr"}
    assert (ours["strategy.workers"], ours["data.batch_size"], ours["trainer.max_epochs"]) == (32, 128, 200)


def assert_has_the_settings_of_its_rehearsal(config, rehearsal):
    """Compare a row with what its rehearsal expects, as far as that needs no training."""
    row, algorithm = rehearsal.rows[config.run.experiment], config.strategy.get("algorithm") or {}
    assert config.optimizer.lr == row.peak
    assert algorithm.get("_target_", "").endswith(".SlowMo") == bool(row.slow_updates)
    if isinstance(beta := algorithm.get("slow_momentum"), int | float):
        assert beta == row.beta
    period = algorithm.get("sync_every")
    if row.slow_updates:
        assert row.slow_updates == (rehearsal.steps - 1) // period
    elif isinstance(period, int):
        assert row.syncs == rehearsal.steps // period


@pytest.mark.parametrize("experiment", EXPERIMENTS)
def test_every_experiment_composes_and_matches_the_signatures_of_its_targets(experiment, tmp_path):
    if folder_of(experiment) in (*MULTI30K, "wmt16") and find_spec("fairseq") is None:
        pytest.skip("fairseq is not installed: pip install 'lightning-slowmo[translation]'")
    composed = configured(tmp_path, [f"experiment={experiment}"])
    configuration_check.check_names(composed)
    config = resolved(composed)
    configuration_check.check(config)
    assert config.run.experiment == experiment
    if experiment in SMALL_ROWS:
        assert_has_the_settings_of_its_rehearsal(config, SMALL_ROWS[experiment])
    paper = config.paper
    if folder_of(experiment) in OWN or experiment.endswith("/tau_sweep"):
        assert paper is None
        return
    assert {"title", "arxiv", "table", "row", "value", "unstated"} <= set(paper)
    assert paper.value is None or isinstance(paper.value, float)
    assert paper.unstated
    assert {"training_images", "training_sentences"} & set(paper.data)
    assert paper.get("norm_batch") == config.data.get("batch_size")


@pytest.mark.parametrize("experiment", {folder_of(name): name for name in EXPERIMENTS}.values())
def test_trainer_cpu_runs_any_experiment_on_the_local_cpu(experiment, tmp_path):
    trainer = configuration(tmp_path, [f"experiment={experiment}", "trainer=cpu"]).trainer
    assert (trainer.accelerator, trainer.num_nodes, trainer.precision) == ("cpu", 1, "32-true")
    assert trainer.devices in (2, 4, 8, 16, 32)


PAPERS = {
    "cifar10": ((32, 1, "32-true"), 32, 4096),
    "imagenet": ((32, 8, "32-true"), 32, 8192),
    "wmt16": ((8, 8, "16-mixed"), 8, 64 * 3584),
    "choco": ((1, 8, "32-true"), 8, 1024),
    "squarm": ((1, 8, "32-true"), 8, 256),
    "qprsgd": ((1, 8, "32-true"), 8, 256),
    "apmsqueeze": ((1, 8, "32-true"), 8, 1024),
}
"""Of each paper's table: its machines, how many workers they are, and what these take together for a step."""


@pytest.mark.parametrize("table", PAPERS)
def test_a_papers_table_has_its_workers_and_its_batch_on_any_machines(table, tmp_path):
    machines, workers, batch = PAPERS[table]
    for index, row in enumerate(rows(TABLES[table])):
        config = configured(tmp_path, [word for word in row.overrides if not word.startswith("hydra.")])
        trainer = config.trainer
        assert (trainer.num_nodes, trainer.devices, trainer.precision, trainer.accelerator) == (*machines, "gpu")
        # The rule for other machines is the same for all rows, so the first one tries them all.
        for trainer.num_nodes, trainer.devices in product((1, 4, 8, 32), (1, 4, 8)) if index == 0 else [machines[:2]]:
            processes = trainer.num_nodes * trainer.devices
            if processes % workers or trainer.devices % (processes // workers):
                with pytest.raises(ValueError, match=f"has {workers} workers, .* makes {processes} processes"):
                    resolved(config)
                continue
            found = resolved(config)
            of_one = {None: 1, "all": trainer.devices}
            each = found.strategy.get("processes_per_worker")
            if found.run.strategy != "ddp":  # where each process is a worker
                assert processes // of_one.get(each, each) == workers
            assert processes * (found.data.get("batch_size") or found.data.max_tokens) == batch
        config.trainer.workers = "auto"  # as trainer=simulated has it
        played = resolved(config)
        assert played.strategy.workers == workers
        assert workers * (played.data.get("batch_size") or played.data.max_tokens) == batch


def test_without_as_in_paper_the_given_devices_are_the_workers(tmp_path):
    own = configuration(tmp_path, ["experiment=imagenet/sgp", "trainer=cpu"])
    assert (own.trainer.devices, own.strategy.processes_per_worker, own.data.batch_size) == (2, None, 32)
    own = configuration(tmp_path, ["experiment=cifar10/sgp", "trainer.num_nodes=2", "trainer.as_in_paper=false"])
    assert (own.strategy.processes_per_worker, own.data.batch_size) == (None, 128)
    own = configuration(tmp_path, ["experiment=cifar10/sgp", "data.batch_size=7"])
    assert own.data.batch_size == 7
    with pytest.raises(ValueError, match=r"batch size of 4,096 .* not divisible into 96 equal batches"):
        configuration(tmp_path, ["experiment=cifar10/sgp", "trainer.accumulate_grad_batches=3"])
    with pytest.raises(ValueError, match=r"trainer\.devices=auto does not determine"):
        configuration(tmp_path, ["experiment=cifar10/sgp", "trainer.devices=auto"])


@pytest.mark.parametrize("experiment", [name for name in EXPERIMENTS if name.endswith("tau_sweep")])
def test_a_sweep_runs_by_itself_over_keys_that_exist(experiment, tmp_path):
    from hydra import compose, initialize_config_dir

    with initialize_config_dir(str(CONF), version_base="1.3"):
        hydra = compose("train", [f"experiment={experiment}"], return_hydra_config=True).hydra
        assert str(hydra.mode) == "RunMode.MULTIRUN"
        for key, values in hydra.sweeper.params.items():
            for value in str(values).split(","):
                config = compose("train", [f"experiment={experiment}", f"{key}={value}"])
                if key != "strategy":
                    assert str(OmegaConf.select(config, key)) == value


@pytest.mark.processes
@pytest.mark.parametrize("every", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_image_experiments_train(tmp_path, every):
    """Two of them; in ``make test-long`` the first of each folder, and all whose strategy no rehearsal trains."""
    write_tree(tmp_path / "small", size=32)
    write_tar(tmp_path / "small", tmp_path / "small.tar.xz")
    write_mnist(tmp_path / "mnist")
    write_tree(tmp_path / "large", size=40, split="val")
    runs: dict[Path, list[str]] = {}
    folders: set[str] = set()
    firsts = {folder_of(name): name for name in reversed(EXPERIMENTS)}.values()
    rehearsed = {name for rehearsal in REHEARSALS for name in rehearsal.rows}
    all_kinds = [name for name in EXPERIMENTS if name in firsts or name not in rehearsed]
    for experiment in all_kinds if every else ("cifar10/slowmo_sgp", "imagenet/slowmo_local_sgd"):
        if folder_of(experiment) in (*MULTI30K, "wmt16", "text"):
            continue  # in the folders translation and text
        overrides = [f"experiment={experiment}", "trainer=cpu", "trainer.devices=2", "callbacks=default"]
        overrides += ["trainer.max_epochs=1", "trainer.limit_train_batches=2", "data.batch_size=2"]
        overrides += ["trainer.limit_val_batches=2", "trainer.limit_test_batches=2"]
        config = configuration(tmp_path, overrides)
        large = folder_of(experiment) in ("imagenet", "imagenet_scaled")
        if mnist := experiment.startswith("mnist_"):
            overrides += [f"data.root={tmp_path}/mnist"]
        elif folder_of(experiment) in folders and "root" in config.data:
            overrides += [*SMALL_NETWORK, *(["model.network.classes=1000"] if large else [])]
        folders.add(folder_of(experiment))
        if "root" in config.data and not mnist:
            overrides += [f"data.root={tmp_path}/large" if large else f"data.root={tmp_path}/small.tar.xz"]
            overrides += ["data.size=32", "data.resize=36", "data.num_workers=0"] if large else []
            overrides += [f"data.cache={tmp_path}/cache"] if config.data.cache else []
        if config.data.get("held_out"):
            overrides += ["data.held_out=8"]  # of the 64 images here
        if "processes_per_worker" in config.strategy:
            overrides += ["strategy.processes_per_worker=null"]
        if OmegaConf.select(config, "strategy.algorithm.sync_every"):
            overrides += ["strategy.algorithm.sync_every=2"]
        if OmegaConf.select(config, "strategy.algorithm.warmup_steps"):
            overrides += ["strategy.algorithm.warmup_steps=1"]
        runs[tmp_path / "runs" / experiment] = overrides
    assert len(runs) > (20 if every else 1)
    run_all(runs, limit=600)
    for folder, overrides in runs.items():
        record = Record.read(folder)
        assert f"experiment={record.experiment}" == overrides[0]
        assert (record.steps, record.epochs, record.workers) == (2, 1, 2)
        assert 0 <= record.value <= 100
        assert record.mb_sent > 0
        assert record.seconds > 0
        assert (folder / "csv" / "metrics.csv").is_file()
    for problem in group(find([tmp_path / "runs"])[0])[0]:
        assert "paper" not in summary.head(problem)  # no paper trained these
        only_all_reduce = all(each.record.label == "ddp" for each in problem.groups)  # any worker count
        deviation = "global batch size 4 instead of " if only_all_reduce else "2 workers instead of "
        assert problem.record.paper is None or deviation in " ".join(summary.paper_lines(problem))
