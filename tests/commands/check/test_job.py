"""``slowmo-check`` finds its launcher and its devices, and refuses arguments that it cannot check."""

import os
from unittest.mock import Mock, patch

import pytest
from lightning.pytorch.plugins.environments import SLURMEnvironment, TorchElasticEnvironment

from lightning_slowmo.commands.check import command
from lightning_slowmo.commands.check.command import main
from lightning_slowmo.commands.check.job import launcher

BATCH_SCRIPT = {"SLURM_NTASKS": "4", "SLURM_NTASKS_PER_NODE": "2"}
FIRST_NODE = {"MASTER_ADDR": "127.0.0.2", "MASTER_PORT": "1"}
TORCHRUN_OF_ONE = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
TORCHRUN_OF_ONE |= {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_USE_AGENT_STORE": "True"}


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


def started(gpus, *arguments, **variables):
    """Return the (rank, size, node, device, backend) of each process that the command starts, and their address."""

    def one_after_another(function, arguments, size):
        for index in range(size):
            function(index, *arguments)

    def record(_, job):
        assert "TORCHELASTIC_USE_AGENT_STORE" not in os.environ  # rank 0 would wait for a store that nobody serves
        places.append((job.rank, job.size, job.environment.node_rank(), str(job.device), job.backend))
        addresses.add(f"{job.environment.main_address}:{job.environment.main_port}")

    places, addresses = [], set()
    with (
        patch.dict(os.environ, variables, clear=True),
        patch("torch.cuda.device_count", Mock(return_value=gpus)),
        patch("torch.multiprocessing.spawn", one_after_another),
        patch.object(command, "check", record),
    ):
        main(arguments)
    (address,) = addresses
    return places, address


@pytest.mark.parametrize(
    ("gpus", "expected"),
    [
        (0, [(rank, 2, 0, "cpu", "gloo") for rank in range(2)]),
        (1, [(rank, 2, rank, "cuda:0", "nccl") for rank in range(2)]),
        (3, [(rank, 3, 0, f"cuda:{rank}", "nccl") for rank in range(3)]),
    ],
)
def test_alone_it_takes_all_gpus_and_makes_two_nodes_of_a_single_one(gpus, expected):
    assert started(gpus)[0] == expected


@pytest.mark.parametrize(
    ("gpus", "arguments", "expected"),
    [
        (0, [], [(1, 2, 1, "cpu", "gloo")]),
        (1, [], [(1, 2, 1, "cuda:0", "nccl")]),
        (2, ["--nodes", "3"], [(2, 6, 1, "cuda:0", "nccl"), (3, 6, 1, "cuda:1", "nccl")]),
    ],
)
def test_with_node_rank_it_starts_its_part_of_a_job_at_the_given_address(gpus, arguments, expected):
    assert started(gpus, *arguments, NODE_RANK="1", **FIRST_NODE) == (expected, "127.0.0.2:1")


@pytest.mark.parametrize(
    ("arguments", "variables"),
    [
        ([], TORCHRUN_OF_ONE | FIRST_NODE),
        ([], TORCHRUN_OF_ONE | FIRST_NODE | {"NODE_RANK": "0"}),
        ([], {"NODE_RANK": "0"}),
        (["--nodes", "1"], FIRST_NODE | {"NODE_RANK": "1"}),
    ],
    ids=["torchrun with one process", "and with NODE_RANK", "NODE_RANK=0 without a port", "one node"],
)
def test_a_single_node_starts_two_processes_with_a_store_of_their_own(arguments, variables):
    places, address = started(0, *arguments, **variables)
    assert places == [(rank, 2, 0, "cpu", "gloo") for rank in range(2)]
    assert address.startswith("127.0.0.1:")


@pytest.mark.parametrize(
    ("arguments", "variables", "complaint"),
    [
        ([], FIRST_NODE | {"NODE_RANK": "2"}, "NODE_RANK=2 is not among 2 nodes. Pass their number as --nodes."),
        ([], {"NODE_RANK": "1"}, "needs MASTER_ADDR, MASTER_PORT and NODE_RANK"),
        (["--nodes", "2"], FIRST_NODE, "needs MASTER_ADDR, MASTER_PORT and NODE_RANK"),
    ],
)
def test_a_node_that_cannot_find_its_place_is_refused(arguments, variables, complaint):
    with pytest.raises(SystemExit, match=complaint):
        started(0, *arguments, **variables)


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
