"""``slowmo-check`` finds its launcher and its devices, and refuses arguments that it cannot check."""

import os
from unittest.mock import Mock, patch

import pytest
from lightning.pytorch.plugins.environments import SLURMEnvironment, TorchElasticEnvironment

from lightning_slowmo.self_check.command import main
from lightning_slowmo.self_check.job import launcher, start_processes

BATCH_SCRIPT = {"SLURM_NTASKS": "4", "SLURM_NTASKS_PER_NODE": "2"}


@pytest.mark.parametrize(
    ("variables", "kind"),
    [
        ({}, type(None)),
        (BATCH_SCRIPT, type(None)),
        (BATCH_SCRIPT | {"SLURM_STEP_NUM_TASKS": "4"}, SLURMEnvironment),
        ({"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}, type(None)),
        ({"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "4", "SLURM_STEP_NUM_TASKS": "2"}, TorchElasticEnvironment),
    ],
    ids=["shell", "batch script", "srun", "torchrun with one process", "torchrun under srun"],
)
def test_only_a_launcher_of_several_processes_defines_the_job(variables, kind):
    with patch.dict(os.environ, variables, clear=True):
        assert type(launcher()) is kind


@pytest.mark.parametrize(
    ("gpus", "expected"),
    [
        (0, [(0, "cpu", "gloo")] * 2),
        (1, [(0, "cuda:0", "gloo"), (1, "cuda:0", "gloo")]),
        (3, [(0, f"cuda:{index}", "nccl") for index in range(3)]),
    ],
)
def test_alone_it_takes_all_gpus_and_never_puts_two_ranks_of_nccl_on_one(gpus, expected):
    def one_after_another(function, arguments, size):
        for rank in range(size):
            function(rank, *arguments)

    places = []
    with (
        patch("torch.cuda.device_count", Mock(return_value=gpus)),
        patch("torch.multiprocessing.spawn", one_after_another),
    ):
        start_processes(lambda job: places.append((job.environment.node_rank(), str(job.device), job.backend)), None)
    assert places == expected


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["leen"], "Did you mean 'lean'?"),
        (["lean_auto"], "Check lean instead."),
        (["--processes-per-worker", "0"], "must be a number above 0"),
        (["--backend", "nccl"], "needs a GPU"),
    ],
)
def test_an_invalid_argument_is_named_before_any_process_starts(arguments, complaint, capsys):
    with patch("torch.cuda.device_count", return_value=0), pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert complaint in " ".join(capsys.readouterr().err.split())
