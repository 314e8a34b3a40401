"""What tables and sweeps start: nothing twice, nothing that must fail, and each run with the devices that it needs."""

import multiprocessing
import os
import re
from concurrent.futures import ProcessPoolExecutor

import pytest
import torch

from recipes.configuration.tables import CONF, TABLES, chosen, compose_train
from recipes.launching import sweep_grid, sweeps
from recipes.launching.jobs import Job
from recipes.launching.sbatch import requested_by_user, too_few_gpus
from recipes.reproduce import pool
from recipes.reproduce.__main__ import main
from recipes.storage.lock import FolderInUse, holding
from tests.recipes import fake_slurm
from tests.recipes.small_runs import train_here

TABLE = ["digits", "--launch", "slurm", "--rows", "ddp", "--seeds", "1,2", "--folder", "."]

OWN_OPTIONS = ("gpus-per-node=a100:4", "ntasks-per-node=4")


@pytest.fixture
def submitted(tmp_path, monkeypatch):
    """Return a function that lists the arguments of each call of sbatch."""
    monkeypatch.chdir(tmp_path)
    fake_slurm.install(tmp_path)
    return lambda: (tmp_path / "submitted").read_text().splitlines()


def test_only_runs_that_have_left_the_queue_are_submitted_again(submitted, tmp_path, capsys):
    main(TABLE)
    assert all("--signal=USR1@120 --requeue --open-mode=append" in job for job in submitted())
    main(TABLE)
    assert capsys.readouterr().out.endswith("seed_1: pending as job 1\n# digits_ddp_seed_2: pending as job 2\n")
    (tmp_path / "queue").write_text("2 RUNNING\n")
    main(TABLE)
    assert [re.search(r"seed=\d", job)[0] for job in submitted()] == ["seed=1", "seed=2", "seed=1"]


def test_nothing_is_submitted_while_the_queue_is_unknown(submitted, tmp_path):
    main(TABLE)
    fake_slurm.install(tmp_path, squeue="echo no controller >&2; exit 1")
    with pytest.raises(SystemExit, match=r"squeue failed \(no controller\)"):
        main(TABLE)
    assert len(submitted()) == 2


def test_a_folder_in_use_is_skipped_by_a_table_and_refused_by_a_run(submitted, tmp_path, capsys):
    run = tmp_path / "digits/digits_ddp/seed_1"
    with holding(run):
        main(TABLE)
        with pytest.raises(FolderInUse, match="seed_1 is in use by another process"):
            train_here(run)
    assert "seed_1: running\n" in capsys.readouterr().out
    assert len(submitted()) == 1
    assert train_here(run, "trainer.max_epochs=1").steps == 4


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("+optimizer.fuse=true", "Did you mean fused"),
        ("strategy.algorithm.sync_every=0", "sync_every"),
        ("metric=test/acuracy", "as in metric=test/accuracy"),
        ("data.root=nowhere", "There is no nowhere"),
    ],
)
def test_a_mistake_is_found_before_the_first_job_is_submitted(mistake, message, submitted):
    with pytest.raises(SystemExit, match=message):
        main(["cifar10", "--launch", "slurm", "--rows", "local_sgd", mistake])
    assert submitted() == []


def test_a_dry_run_only_warns_of_missing_data(submitted, capsys):
    main(["imagenet", "--launch", "slurm", "--rows", "sgp", "--dry-run", "data.root=nowhere"])
    output = capsys.readouterr()
    assert output.out.count("sbatch ") == 1
    assert "data.root=nowhere does not exist" in output.err


def test_a_simulated_run_is_a_job_of_one_task(submitted):
    main([*TABLE, "trainer=simulated"])
    assert "--nodes=1 --ntasks-per-node=1 --gpus-per-node=1" in submitted()[0]


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ("sgp", ["sgp"]),
        ("imagenet_slowmo_sgp,osgp", ["osgp", "slowmo_sgp"]),
        ("osgp$", ["osgp", "slowmo_osgp"]),
        ("double", ["double_averaging_local_sgd", "double_averaging_sgp"]),
    ],
)
def test_a_name_selects_one_row_and_a_pattern_all_that_match(rows, expected):
    assert [row.short_name for row in chosen(TABLES["imagenet"], rows)] == expected


def test_each_name_beside_the_papers_figures_selects_one_row():
    page = (CONF.parent / "recipes/results/README.md").read_text()
    lines = page.partition("## The papers' tables")[2].partition("\n## ")[0].splitlines()
    names = {name for line in lines if line.startswith("|") for name in re.findall(r"`(\w+)`", line)}
    assert len(names) > 20
    for name in names:
        assert max(len(chosen(TABLES[table], name)) for table in ("cifar10", "imagenet", "wmt16", "choco")) == 1, name


def slurm_request(*overrides):
    """Prepare a sweep as Hydra does, which composes its configuration without the swept values."""
    config = compose_train(["hydra/launcher=slurm", *(word for word in overrides if "," not in word)])
    config.hydra.overrides.task += [word for word in overrides if "," in word]
    sweeps.Sweep().on_multirun_start(config)
    return [config.hydra.launcher[key] for key in ("nodes", "tasks_per_node", "gpus_per_node", "cpus_per_task")]


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["experiment=imagenet/sgp,imagenet/ar_sgd"], [32, 8, 8, 9]),
        (["experiment=imagenet/sgp", "hydra.launcher.cpus_per_task=2"], [32, 8, 8, 2]),
        (["experiment=imagenet/sgp", "data.root=${oc.env:ONLY_IN_A_JOB}/imagenet"], [32, 8, 8, 9]),
        (["experiment=imagenet/sgp", "trainer=simulated"], [1, 1, 1, 9]),
        (["trainer=multi_node", "hydra.launcher.gres=gpu:a100:8", "hydra.launcher.cpus_per_gpu=8"], [2, 8, None, None]),
        (
            ["trainer=multi_node", *(f"+hydra.launcher.additional_parameters.{each}" for each in OWN_OPTIONS)],
            [2, 4, None, 4],
        ),
        (
            ["experiment=digits/sgp", "optimizer.lr=interval(0.1,1)", "data.batch_size=int(interval(4,9))"],
            [1, 4, None, 4],
        ),
    ],
)
def test_a_sweep_requests_the_resources_of_its_jobs(overrides, expected, submitted):
    assert slurm_request(*overrides, "check_data=in_job") == expected


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["experiment=imagenet/sgp,cifar10/sgp", "check_data=in_job"], "need tasks_per_node=1 and 8"),
        (["trainer.devices=2,4"], "need tasks_per_node=2 and 4"),
        (["experiment=imagenet/sgp", "seed=1,2"], "has no images .* add check_data=in_job"),
        (["+optimizer.fuse=true,false"], "Did you mean fused"),
        (["strategy.algorithm.sync_every=-1,0"], "The job with strategy.algorithm.sync_every=0 would fail"),
    ],
)
def test_a_sweep_is_refused_if_its_jobs_differ_in_size_or_would_all_fail(overrides, message, submitted):
    with pytest.raises(SystemExit, match=message):
        slurm_request(*overrides)


@pytest.mark.parametrize(
    ("options", "variable", "expected"),
    [
        (["--gres=tmp:9,gpu:a100:2", "-c", "2"], None, {"gpus_per_node", "cpus_per_task"}),
        (["--gpus-per-task=1", "--mem-per-cpu=1G"], None, {"gpus_per_node"}),
        (["--tres-per-task=cpu=8"], None, {"cpus_per_task"}),
        (["--gres=gpumem:20g", "--gpu-bind=none", "--constraint=gpu"], None, set()),
        ([], "SBATCH_GRES=gpu:a100:2", {"gpus_per_node"}),
        ([], "SBATCH_CPUS_PER_GPU=8", {"cpus_per_task"}),
    ],
)
def test_a_request_of_the_user_is_recognized_in_options_and_variables(options, variable, expected, monkeypatch):
    if variable:
        monkeypatch.setenv(*variable.split("="))
    assert requested_by_user(options) == expected


@pytest.mark.parametrize(
    ("option", "is_too_few"),
    [
        *((option, True) for option in ("--gres=gpu", "--gres=tmp:9,gpu:a100:4", "--gpus-per-node=a100:4", "-G 8")),
        *((option, False) for option in ("--gres=gpu:8,tmp:1", "--gres=gpumem:2", "--gpus=16", "--gpus-per-task=1")),
    ],
)
def test_a_request_is_compared_with_the_devices_of_two_nodes(option, is_too_few):
    assert bool(too_few_gpus(option.split(), {"nodes": 2, "gpus_per_node": 8})) == is_too_few


@pytest.mark.parametrize(
    ("settings", "limit"),
    [("MaxArraySize = 1001", 1001), ("MaxArraySize = 9999 SchedulerParameters = max_array_tasks=500", 500)],
)
def test_a_sweep_beyond_the_array_size_is_refused(settings, limit, submitted, tmp_path, monkeypatch):
    monkeypatch.setattr(sweep_grid, "SAMPLE", 2)
    fake_slurm.install(tmp_path, scontrol=f"echo {settings}")
    with pytest.raises(SystemExit, match=f"array of 1,002 jobs.* Add hydra.sweeper.max_batch_size={limit},"):
        slurm_request("seed=range(0,501)", "strategy=slowmo,sgp")


def _report_gpu(job, alone):
    _report_gpu.barrier.wait(60)
    return f"GPU {os.environ['CUDA_VISIBLE_DEVICES']}"


@pytest.mark.parametrize("visible", [None, "7,6,5,4,3,2,1,GPU-a"])
def test_eight_gpus_train_eight_simulated_runs_at_a_time(visible, tmp_path, monkeypatch, capsys):
    fork = multiprocessing.get_context("fork")  # the processes inherit the barrier, and import nothing
    _report_gpu.barrier = fork.Barrier(8)
    monkeypatch.setattr(pool, "ProcessPoolExecutor", lambda count, _, *start: ProcessPoolExecutor(count, fork, *start))
    monkeypatch.setattr(pool, "_train", _report_gpu)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    pool.train_all([Job(str(run), tmp_path / str(run), ("trainer=simulated",)) for run in range(16)])
    expected = (visible or "0,1,2,3,4,5,6,7").split(",")
    assert sorted(re.findall(r"GPU (\S+)", capsys.readouterr().out)) == sorted(2 * expected)
