"""The commands of the tables, and skipping or resuming their runs."""

import csv
import re
import shlex
import tarfile
from pathlib import Path

import pytest
from hydra import compose, initialize_config_dir

from recipes.configuration.paper import departures
from recipes.configuration.settings import differing
from recipes.configuration.tables import CONF, TABLES, composed, rows
from recipes.launching import jobs
from recipes.launching.import_path import PYTHON
from recipes.report.runs import read_history
from recipes.reproduce import pool
from recipes.reproduce.__main__ import main
from recipes.storage.record import Record
from recipes.training.callbacks import Progress
from tests.recipes.outputs import commands

pytestmark = pytest.mark.usefixtures("without_rendering")


def test_every_experiment_is_in_a_table():
    top = CONF / "experiment"
    written = {path.relative_to(top).with_suffix("").as_posix() for path in top.glob("*/*.yaml")}
    listed = {experiment for table in TABLES.values() for experiment in table.experiments}
    assert {name for name in written if "/_" not in name} == listed


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if "small" in name else pytest.mark.slow) for name in TABLES]
)
def test_the_rows_of_a_table_have_names_of_their_own(name):
    found = rows(TABLES[name])
    assert len({row.name for row in found}) == len(found) >= len(TABLES[name].experiments)
    assert len(found) == (TABLES[name].cost.rows or len(TABLES[name].experiments))
    for row in found:
        if len(row.overrides) > 1:  # of a sweep: then it must not sweep by itself
            with initialize_config_dir(str(CONF), version_base="1.3"):
                config = compose("train", list(row.overrides), return_hydra_config=True)
            assert config.hydra.mode.name == "RUN"


def test_a_sweep_is_one_run_for_each_choice(capsys):
    params = composed("digits/tau_sweep").hydra.sweeper.params
    choices = [str(values).split(",") for values in params.values()]
    made = commands(capsys, "digits_tau_sweep", "--seeds", "1,2")
    assert len(made) == 2 * len(choices[0]) * len(choices[1])
    assert all("hydra.mode=RUN" in words for words in made)
    pairs = {tuple(word for word in words if word.startswith("strategy")) for words in made}
    assert pairs == {
        (f"strategy={name}", f"strategy.algorithm.sync_every={steps}") for name in choices[0] for steps in choices[1]
    }


def test_torchrun_needs_a_rendezvous(capsys):
    (words,) = commands(capsys, "cifar10", "--rows", "slowmo_local", "--seeds", "3", "--launch", "torchrun",
                        "--rendezvous", "node0:29500", "data.root=/data")  # fmt: skip
    assert words[: len(PYTHON) + 2] == [*PYTHON, "-m", "torch.distributed.run"]
    for option, value in (("--nnodes", "32"), ("--nproc-per-node", "1"), ("--rdzv-endpoint", "node0:29500")):
        assert words[words.index(option) + 1] == value
    assert words[-9 - len(PYTHON) : -6] == ["--no-python", *PYTHON, "-m", "lightning_slowmo.commands.slowmo_train"]
    given = {"experiment=cifar10/slowmo_local_sgd", "seed=3", "data.root=/data", "trainer.num_nodes=32"}
    assert given | {"trainer.devices=1"} <= set(words)
    with pytest.raises(SystemExit):
        main(["cifar10", "--launch", "torchrun"])
    assert "needs --rendezvous HOST:PORT" in capsys.readouterr().err


def test_slurm_gets_the_size_of_the_job_and_a_command_for_every_task(capsys):
    (words,) = commands(capsys, "imagenet", "--rows", "noaverage", "--launch", "slurm", "--sbatch=--partition=long",
                        "--nodes", "4")  # fmt: skip
    assert words[0] == "sbatch"
    assert {"--nodes=4", "--ntasks-per-node=8", "--partition=long"} <= set(words)
    task = shlex.split(words[words.index("--wrap") + 1])
    assert task[0] == "srun"
    assert {"experiment=imagenet/slowmo_sgp_noaverage", "trainer.num_nodes=4", "trainer.devices=8"} <= set(task)


SMALL = ("--launch", "simulated", "--workers", "2", "--parallel", "2", "callbacks=checkpoint", "model.network.hidden=4")


@pytest.fixture
def here(monkeypatch):
    """Runs that would have processes of their own stay in this one."""
    monkeypatch.setattr(
        "recipes.reproduce.__main__.train_all", lambda jobs, _: [j.name for j in jobs if not j.done and pool._train(j)]
    )


def reported(folder):
    """What a table says of its one row, and the command above it."""
    with (folder / "digits/report/table.csv").open(newline="") as file:
        (row,) = csv.DictReader(file)
    del row["ms_per_step"], row["predicted_ms_per_step"], row["seconds_to_target"]
    return row, (folder / "digits/report/table.tex").read_text().partition("\n")[0]


def test_an_interrupted_table_resumes_and_takes_more_seeds(tmp_path, monkeypatch, here):
    """After two interruptions and an added seed, the report equals the report of a single call."""
    table = ("digits", "--rows", "local_sgd", *SMALL, "trainer.limit_train_batches=14", "trainer.max_epochs=3")
    start, reached = Progress.on_validation_start, []

    def interrupt(self, trainer, module):
        reached.append(trainer.current_epoch)
        if trainer.current_epoch == len(broken) + 1:
            broken.append(trainer.current_epoch)
            raise RuntimeError("interrupted")
        start(self, trainer, module)

    broken = []
    with monkeypatch.context() as while_broken:
        while_broken.setattr(Progress, "on_validation_start", interrupt)
        for _ in range(2):
            with pytest.raises(SystemExit, match=r"Failed: digits_local_sgd_seed_1\. See train\.log"):
                main([*table, "--seeds", "1", "--folder", str(tmp_path / "pieces")])
    assert reached == [0, 1, 1, 2]
    main([*table, "--seeds", "1", "--folder", str(tmp_path / "pieces")])
    main([*table, "--seeds", "4", "--folder", str(tmp_path / "pieces")])
    main([*table, "--seeds", "1,4", "--folder", str(tmp_path / "whole")])
    histories = [read_history(tmp_path / part / "digits/digits_local_sgd/seed_1") for part in ("pieces", "whole")]
    curves = [{step: row["val/loss"] for step, row in each.items() if "val/loss" in row} for each in histories]
    assert curves[0] == curves[1]
    assert list(curves[0]) == [13, 27, 41]
    row, command = reported(tmp_path / "pieces")
    assert (row, command) == reported(tmp_path / "whole")
    assert row["seeds"] == "1 4"
    assert "--rows '^digits_local_sgd$' --seeds 1,4" in command
    with pytest.raises(
        SystemExit, match=r"seed_1 has a run with trainer\.max_epochs=3; this command has trainer\.max_epochs=4"
    ):
        main([*table[:-1], "trainer.max_epochs=4", "--seeds", "1", "--folder", str(tmp_path / "pieces")])


@pytest.mark.parametrize("version", ["0.3", "0.4"])
def test_tables_of_older_versions_resume(version, tmp_path, here, capsys):
    """Their first run has finished, and their second was interrupted in its second epoch."""
    with tarfile.open(Path(__file__).parent.with_name(f"table_of_{version}.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    before = (tmp_path / "digits/digits_slowmo/seed_1/result.json").read_text()
    table = ("digits", "--rows", "slowmo$", "--seeds", "1,2", "--folder", str(tmp_path), *SMALL)
    table += ("trainer.log_every_n_steps=40",)
    with pytest.raises(
        SystemExit, match=r"has a run with trainer\.max_epochs=2; this command has trainer\.max_epochs=3"
    ):
        main([*table, "trainer.max_epochs=3"])
    main([*table, "trainer.max_epochs=2"])
    assert (tmp_path / "digits/digits_slowmo/seed_1/result.json").read_text() == before
    second = Record.read(tmp_path / "digits/digits_slowmo/seed_2")
    assert "Resuming from" in (tmp_path / "digits/digits_slowmo/seed_2/train.log").read_text()
    assert (second.steps, second.epochs) == (88, 2)


@pytest.mark.parametrize(
    ("overrides", "workers", "expected"),
    [
        (["trainer=simulated", "trainer.precision=bf16-mixed", "data.root=elsewhere"], 32, []),
        (["trainer.num_nodes=4", "trainer.devices=8"], 32, []),
        (["trainer.num_nodes=8", "trainer.devices=8"], 32, ["64 images per BatchNorm instead of 128"]),
        (["trainer.max_epochs=1"], 32, ["trainer.max_epochs=1 instead of 200"]),
        (
            ["optimizer.lr=0.1", "trainer=cpu"],
            2,
            ["2 workers instead of 32", "global batch size 256 instead of 4,096"],
        ),
        (["optimizer.lr=0.8", "optimizer.nesterov=false"], 32, ["optimizer.nesterov=False instead of True"]),
    ],
)
def test_deviations_from_the_papers_settings_are_listed(overrides, workers, expected):
    settings = dict(jobs.settings_of(["experiment=cifar10/sgp", *overrides]))
    found = departures("cifar10/sgp", settings, workers)
    assert len(found) == len(expected)
    assert all(one.startswith(other) for one, other in zip(found, expected, strict=True))
    del settings["model.network.zero_init_residual"]  # as in records of 0.4, which did not know it
    assert departures("cifar10/sgp", settings, workers) == found


def test_settings_are_composed_also_while_hydra_runs_a_command():
    with initialize_config_dir(str(CONF), version_base="1.3"):
        assert jobs.settings_of(["experiment=digits/ddp", "optimizer.lr=0.123"])["optimizer.lr"] == 0.123
        assert compose("train", ["seed=5"]).seed == 5


def test_an_option_that_an_older_version_did_not_know_had_its_default():
    wanted = jobs.settings_of(["experiment=digits/slowmo"])
    older = {key: value for key, value in wanted.items() if not key.endswith((".overlap", ".decay_norms"))}
    assert older != wanted
    assert differing(older, wanted) == []
    wanted = jobs.settings_of(["experiment=digits/slowmo", "strategy.algorithm.overlap=2", "model.decay_norms=false"])
    assert differing(older, wanted) == ["model.decay_norms", "strategy.algorithm.overlap"]


def test_choices_of_the_search_are_read_as_editors_save_them(tmp_path, capsys):
    tuned = tmp_path / "tuned.json"
    asked = "digits", "--rows", "ddp", "--seeds", "1", "--tuned", str(tuned)
    tuned.write_text('{"digits_ddp": {"overrides": ["optimizer.lr=0.3"]}}\r\n', encoding="utf-8-sig")
    (words,) = commands(capsys, *asked)
    assert "optimizer.lr=0.3" in words
    for text, message in (
        ('{\n"digits_ddp": ,}', "tuned.json is not valid JSON: .*line 2"),
        ('{"digits_ddp": 0.3}', "must have .*overrides"),
    ):
        tuned.write_text(text)
        with pytest.raises(SystemExit):
            main(list(asked))
        assert re.search(message, capsys.readouterr().err)


def test_a_damaged_record_is_named(tmp_path, capsys):
    done = tmp_path / "digits/digits_ddp/seed_1/result.json"
    done.parent.mkdir(parents=True)
    done.write_text("")
    with pytest.raises(SystemExit, match=r"seed_1/result\.json is damaged, so restore or remove it"):
        commands(capsys, "digits", "--rows", "ddp", "--folder", str(tmp_path))


def test_a_misspelt_key_is_named_with_its_row(tmp_path):
    with pytest.raises(SystemExit, match=r"digits_ddp: Could not override 'trainer\.max_epoch'"):
        main(["digits", "--rows", "dp", "--seeds", "1", "--folder", str(tmp_path), "trainer.max_epoch=1"])


@pytest.mark.slow
def test_a_run_that_fails_is_named(tmp_path, capfd):
    with pytest.raises(SystemExit, match=r"Failed: digits_ddp_seed_1\. See train\.log"):
        main(["digits", "--rows", "dp", "--seeds", "1", "--folder", str(tmp_path), "ckpt_path=absent.ckpt"])
    assert "absent.ckpt" in capfd.readouterr().err


def test_an_unknown_row_is_refused(capsys):
    with pytest.raises(SystemExit):
        main(["digits", "--rows", "adam"])
    assert "the rows are digits_ddp, digits_local_sgd, digits_slowmo" in capsys.readouterr().err


ONE_ROW = ("digits", "--rows", "ddp")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("digits --rows ddp seed=7", [{"seed": "7"}]),
        ("digits --rows ddp seed=7,8", [{"seed": "7"}, {"seed": "8"}]),
        ("digits --rows ddp --seeds 1 --launch simulated trainer.workers=3", [{"trainer.workers": "3"}]),
        ("digits --rows ddp --seeds 1 --workers 3 trainer=simulated", [{"trainer.workers": "3"}]),
        ("digits --rows ddp --seeds 1 --launch slurm trainer.devices=3", [{"trainer.devices": "3"}]),
        ("mnist_slowmo --rows sgp --seeds 1 --workers 3", [{"trainer.workers": "3"}]),
    ],
)
def test_an_option_or_an_override_reaches_each_run(words, expected, capsys):
    made = [shlex.split(" ".join(command)) for command in commands(capsys, *words.split())]
    values = [dict(word.partition("=")[::2] for word in command) for command in made]
    assert [{key: own[key] for key in expected[0]} for own in values] == expected


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("--workers 3", "--workers counts simulated workers"),
        ("--parallel 2", "--parallel is for runs of simulated workers"),
        ("--launch simulated --processes 2", "--processes has no effect"),
        ("--launch slurm --nodes 2 trainer=simulated", "--nodes has no effect"),
        ("--folder s3://bucket/table", "--folder: s3://bucket/table is a URL"),
        ("--sbatch=--time=1", "--sbatch has no effect"),
        ("--rendezvous 127.0.0.1:29500", "--rendezvous has no effect"),
        ("--processes 2 trainer.devices=3", "trainer.devices=3 contradicts --processes 2"),
        ("--seeds 1 seed=7", "seed=7 contradicts --seeds"),
        ("--nodes 0", "--nodes: give a whole number"),
        ("--rows ddp,nothing", "--rows nothing: no row matches"),
        ("--list", "--rows has no effect"),
        ("optimizer.lr=0.1,0.2", "optimizer.lr=0.1,0.2 has several values. Run the table once per value"),
        ("hydra.run.dir=here", "hydra.run.dir=here cannot be obeyed"),
        ("experiment=digits/lean", "experiment=digits/lean cannot be obeyed"),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused_by_name(words, named, capsys):
    with pytest.raises(SystemExit) as refusal:
        main([*ONE_ROW, *words.split(), "--dry-run"])
    assert named in f"{refusal.value} {capsys.readouterr().err}"


def test_a_report_has_one_command_only_if_that_gives_all_its_rows(tmp_path, monkeypatch):
    monkeypatch.setattr("recipes.reproduce.__main__.train_all", lambda jobs, _: [*filter(None, map(pool._train, jobs))])
    made_by = []
    monkeypatch.setattr("recipes.report.__main__.main", lambda _, command: made_by.append(command))
    short = ["--launch", "simulated", "--workers", "2", "trainer.max_steps=2"]
    for more in (["--rows", "ddp"], ["--row", "local_sgd"], ["--rows", "sgp", "optimizer.lr=0.01"]):
        main(["digits", *short, "seed=7", "--folder", str(tmp_path), *more])
    assert shlex.split(made_by[1]) == [
        *("slowmo-reproduce", "digits", *short, "--rows", "^digits_ddp$,^digits_local_sgd$", "--seeds", "7")
    ]
    assert made_by[2] is None


@pytest.mark.parametrize(("beta", "deviates"), [(0.4, False), (0.8, False), (0.3, True), (0, True)])
def test_a_tuned_value_deviates_only_outside_the_range_that_the_paper_has_searched(beta, deviates):
    settings = jobs.settings_of(["experiment=cifar10/slowmo_sgp"]) | {"strategy.algorithm.slow_momentum": beta}
    assert bool(departures("cifar10/slowmo_sgp", settings, 32)) == deviates


def test_a_trial_neither_blocks_the_real_runs_nor_enters_their_report(tmp_path, here, capsys):
    table = ("digits", "--seeds", "1", "--launch", "simulated", "--workers", "2", "--folder", str(tmp_path))
    main([*table, "--rows", "ddp,local_sgd", "+trainer.fast_dev_run=2"])
    real = (*table, "--rows", "ddp", "trainer.max_steps=3")
    main([*real, "--dry-run"])
    assert "digits_ddp_seed_1: not started, apart from a trial" in capsys.readouterr().out
    main(real)
    assert float(reported(tmp_path)[0]["steps"]) == 3
    with pytest.raises(SystemExit, match="use another --folder"):
        main([*table, "--rows", "ddp", "+trainer.fast_dev_run=2"])


def test_the_list_and_a_dry_run_have_the_cost_of_their_runs(capsys):
    main(["--list"])
    listed = dict(line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines())
    assert all(re.search("-hours .* GB of memory.* GB of disk$", listed[name]) for name in TABLES)
    assert "37 GPU-hours simulated, in 12 GB of memory, or 85 GPU-hours on 32 GPUs" in listed["cifar10"]
    main(["cifar10", "--launch", "simulated", "--rows", "sgp", "--seeds", "1,2", "--dry-run"])
    expected = "2 runs .*: about 1.9 GPU-hours simulated, in 12 GB of memory, and 0.49 GB of disk"
    assert re.search(expected, capsys.readouterr().out)


def test_line_breaks_in_a_dry_run_for_slurm_stay_in_comments_and_quotes(tmp_path, capsys):
    text = "first\ntouch second"
    (tmp_path / text / "digits/digits_ddp/seed_1").mkdir(parents=True)
    (tmp_path / text / "digits/digits_ddp/seed_1/train.log").touch()  # so that a comment names the folder
    options = "--launch", "slurm", "--folder", str(tmp_path / text), f"--sbatch=--comment={text}"
    main([*ONE_ROW, "--seeds", "1", *options, "--dry-run"])
    printed = capsys.readouterr().out
    words = shlex.split(printed, comments=True)
    assert "see the logs in" in printed
    assert words[0] == "sbatch"
    assert f"--comment={text}" in words
    assert "touch" not in shlex.split(words[words.index("--wrap") + 1])


def test_one_wandb_id_for_several_runs_is_refused(capsys):
    with pytest.raises(SystemExit):
        main([*ONE_ROW, "logger=wandb", "+logger.wandb.id=mine", "--dry-run"])
    assert "logger.wandb.id=mine would make all runs one run" in capsys.readouterr().err
