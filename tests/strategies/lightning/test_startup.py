"""Wrong starts of a multi-node job: every node that can know the cause reports it within seconds."""

import logging
import os
import resource
import socket
import time
import warnings
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.plugins.environments import KubeflowEnvironment
from lightning_utilities.core import rank_zero
from torch.utils.data import DataLoader

import lightning_slowmo
from lightning_slowmo import Elastic, SlowMo, SlowMoFabricStrategy, SlowMoStrategy, SyncError, local_steps
from lightning_slowmo.communication import startup
from lightning_slowmo.communication.process_groups import nccl_settings
from lightning_slowmo.communication.startup import Arrival, find_conflict
from tests.elastic.servers import rendezvous
from tests.harness import busy, free_port, run, run_trainers
from tests.strategies.models import Regression, data, trainer

pytestmark = pytest.mark.processes
slow = pytest.mark.slow

NO_HOST = "no such host"
"""Not a valid host name, so the resolver rejects it without a query."""


class Model(LightningModule):
    """Raises in the hook of the given name."""

    def __init__(self, failing: str = "") -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        if failing:
            setattr(self, failing, lambda *_, **__: 1 / 0)

    def training_step(self, batch: torch.Tensor, _: int) -> torch.Tensor:
        return self.layer(batch).square().mean()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.1)


def batches(count: int = 8) -> DataLoader:
    return DataLoader(torch.randn(count, 4, generator=torch.Generator().manual_seed(os.getpid())))


def node(index: int, folder: Path, settings: list[dict[str, Any]]) -> str:
    """Start as one node of a job, without a launcher; return its log messages, its warnings, and how it ended."""
    own, lines = settings[index], []
    for name in ("TORCHELASTIC_RUN_ID", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "RANK"):
        del os.environ[name]
    os.environ.update({"NODE_RANK": str(index), "LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "lo"} | own.get("env", {}))
    os.chdir(folder / own.get("disk", ""))
    if "largest file" in own:  # writes then fail as on a full disk, also for root
        resource.setrlimit(resource.RLIMIT_FSIZE, (own["largest file"],) * 2)
    startup.REPORT_AFTER, startup.LINGER = 0.2, own.get("linger", startup.LINGER)
    lightning_slowmo.__version__ = own.get("version", lightning_slowmo.__version__)

    class Record(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            lines.append(record.getMessage())
            if "Waiting for 1 of" in lines[-1]:
                (folder / "reported").touch()

    logging.getLogger("lightning.pytorch").addHandler(Record())
    logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
    while own.get("late") and not (folder / "reported").exists():
        time.sleep(0.02)
    strategy = SlowMoStrategy(SlowMo(sync_every=4), timeout=own.get("timeout", 600))
    devices = own.get("devices", 1)
    options = {"num_nodes": len(settings), "max_epochs": 1}
    if "save" in own:
        options |= {"enable_checkpointing": True, "callbacks": ModelCheckpoint("saved", "model")}
        options |= {"plugins": [AsyncCheckpointIO()] if own["save"] == "async" else []}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            if own.get("fabric"):
                Fabric(accelerator="cpu", strategy=SlowMoFabricStrategy(), devices=devices, num_nodes=2).launch()
            fitting = trainer(devices, strategy, **options)
            fitting.fit(Model(own.get("failing", "")), batches(own.get("batches", 8)), ckpt_path=own.get("resume"))
            lines.append("trained")
        except Exception as error:
            lines.append(f"raised {type(error).__name__}: {error}")
    return "\n".join([*(str(warning.message) for warning in caught), *lines])


def start(folder: Path, *settings: dict[str, Any]) -> list[str]:
    """Run the nodes. They must end within 30 seconds, although their timeout is ten minutes."""
    return run_trainers(len(settings), node, folder, list(settings), limit=30)


@pytest.mark.parametrize("variable", [pytest.param("MASTER_ADDR", marks=slow), "MASTER_PORT"])
def test_nodes_with_different_endpoints_report_what_they_wait_for(tmp_path, variable):
    wrong = {"MASTER_ADDR": NO_HOST, "MASTER_PORT": str(free_port())}[variable]
    timeout = {"timeout": 2 * busy(), "linger": 0}  # the second node cannot read the cause from the first
    first, second = start(tmp_path, timeout, timeout | {"env": {variable: wrong}})
    assert "Waiting for 1 of 2 processes at 127.0.0.1:" in first.partition("raised")[0]
    assert "missing ranks: 1. Check" in first
    assert "Rank 1 of 2 cannot reach rank 0 at" in second.partition("raised")[0]
    assert wrong in second
    assert all("raised SyncError: The processes did not start within" in output for output in (first, second))


def test_a_late_node_is_reported_and_then_trains(tmp_path):
    first, second = start(tmp_path, {}, {"late": True})
    assert "Waiting for 1 of 2 processes" in first
    assert first.endswith("trained")
    assert second.endswith("trained")


def start_slowly(rank: int, file: Path) -> None:
    """Rank 1 starts only once rank 0 has logged what it waits for."""
    startup.REPORT_AFTER = 0.2
    rank_zero.log = startup.log  # otherwise that of the Lightning package that was imported last
    startup.log.addHandler(logging.FileHandler(file))
    startup.log.setLevel(logging.INFO)
    while rank and "so far" not in file.read_text():
        time.sleep(0.02)
    trainer(2, SlowMoStrategy(SlowMo(sync_every=4)), max_epochs=1).fit(Model(), batches())


def test_a_slow_start_on_one_machine_blames_no_network_and_one_line_describes_the_run(tmp_path):
    run_trainers(2, start_slowly, tmp_path / "log", environment={"NCCL_SOCKET_IFNAME": "lo"})
    output = (tmp_path / "log").read_text()
    assert "waiting for the other processes on this machine" in output
    assert "firewall" not in output
    assert output.count("SlowMo with sync_every=4 on 2 workers of 1 process; gloo uses lo") == 1


def retry(rank: int, port: int, impatient: int) -> list[str]:
    """Of three ranks, one times out, and retries while its error keeps the store alive. Rank 2 starts only then."""
    startup.LINGER, errors = 0.0, []
    names = {"main_address": "127.0.0.1", "main_port": port, "world_size": lambda: 3, "global_rank": lambda: rank}
    signals = torch.distributed.FileStore(os.environ["SIGNALS"], 3)
    if rank == 2:
        signals.wait(["timed out"])
    while rank == impatient == 1 and not startup.is_listening("127.0.0.1", port):
        time.sleep(0.02)
    for seconds in (1, 1, 60) if rank == impatient else (60,):
        if len(errors) == 2:
            signals.set("timed out", "")
        try:
            with startup.roll_call(SimpleNamespace(**names, local_rank=lambda: 0), timedelta(seconds=seconds)):
                signals.set(f"complete {rank}", "")
                signals.wait([f"complete {other}" for other in range(3)])
        except SyncError as error:
            errors.append(error)
    return [str(error) for error in errors]


@pytest.mark.parametrize("impatient", [0, 1])
def test_a_retry_after_a_timeout_waits_for_the_missing_rank_again(tmp_path, impatient):
    errors = run_trainers(3, retry, free_port(), impatient, environment={"SIGNALS": str(tmp_path / "store")}, limit=30)
    assert [len(each) for each in errors] == [2 * (rank == impatient) for rank in range(3)]
    assert all(error.startswith("The processes did not start within") for error in errors[impatient])


@slow
def test_a_node_rank_used_twice_stops_all_nodes(tmp_path):
    for output in start(tmp_path, {}, {}, {"env": {"NODE_RANK": "1"}}):
        assert "raised SyncError: Rank 1 was started more than once" in output


@slow
def test_a_second_rank_0_finds_the_port_in_use(tmp_path):
    first, second = start(tmp_path, {"timeout": 4 * busy()}, {"env": {"NODE_RANK": "0"}, "late": True})
    assert "no NODE_RANK is used twice" in first
    assert "raised SyncError: Rank 0 cannot listen on port" in second


@slow
def test_another_version_stops_all_nodes(tmp_path):
    for output in start(tmp_path, {}, {"version": "9.9"}):
        assert "raised SyncError: The nodes have different versions of lightning-slowmo" in output
        assert "9.9 on" in output


@slow
@pytest.mark.parametrize("fabric", [False, True])
def test_another_device_count_stops_all_nodes(tmp_path, fabric):
    for output in start(tmp_path, {"fabric": fabric}, {"fabric": fabric, "devices": 2}):
        assert "raised SyncError: The nodes expect different numbers of processes" in output


def test_conflicts_in_the_roll_call_are_named():
    first, second = Arrival(0, 2, "a", "1.0"), Arrival(1, 2, "b", "1.0")
    assert find_conflict([first, second]) is None
    assert "1.0 on a, 1.1 on b" in find_conflict([first, second._replace(version="1.1")])
    assert "2 on a, 4 on b" in find_conflict([first, second._replace(world_size=4)])
    assert "Rank 0 was started more than once, on a and b" in find_conflict([first, second._replace(rank=0)])
    assert "Rank 2 on b does not exist" in find_conflict([second._replace(rank=2)])


def test_a_checkpoint_that_the_first_node_lacks_stops_all_nodes(tmp_path):
    alone = trainer(1, "auto", max_steps=1)
    alone.fit(Model(), batches())
    alone.save_checkpoint(tmp_path / "model.ckpt")
    (tmp_path / "empty").mkdir()
    for output in start(tmp_path, {"resume": "model.ckpt", "disk": "empty"}, {"resume": "model.ckpt"}):
        assert "raised FileNotFoundError: Rank 0 cannot read the checkpoint model.ckpt" in output


HOOKS = ["setup", "configure_model", "configure_optimizers", "on_fit_start", "on_train_start", "training_step"]


@pytest.mark.parametrize(
    ("hook", "failing"),
    [("setup", 0), *(pytest.param(hook, 1, marks=slow) for hook in HOOKS), pytest.param(HOOKS[2], 0, marks=slow)],
)
def test_an_error_before_the_first_step_stops_all_nodes_with_its_cause(tmp_path, hook, failing):
    outputs = start(tmp_path, *({"failing": hook} if rank == failing else {} for rank in range(2)))
    assert "raised ZeroDivisionError" in outputs[failing]
    assert f"Rank {failing} on {socket.gethostname()} failed with ZeroDivisionError" in outputs[1 - failing]
    assert "raised " in outputs[1 - failing]


@slow
def test_datasets_of_different_lengths_are_reported_on_every_node(tmp_path):
    for output in start(tmp_path, {}, {"batches": 4}):
        assert "8, 4 training batches" in output
        assert output.endswith("trained")


@pytest.mark.parametrize("save", ["sync", pytest.param("async", marks=slow)])
def test_a_node_that_cannot_write_is_reported_and_a_resume_names_the_missing_file(tmp_path, save):
    first, second = start(tmp_path, {"save": save}, {"save": save, "largest file": 100})
    assert "The per-worker state cannot be written to" in first
    assert first.endswith("trained")
    assert second.endswith("trained")
    first, _ = start(tmp_path, *[{"resume": "saved/model.ckpt"}] * 2)
    assert "Resuming from the averaged model: the per-worker state of rank 0 cannot be read" in first


def loop_with_a_failing_peer(rank: int) -> None:
    if rank == 1:
        os._exit(1)
    model = Model()
    with local_steps(model, model.configure_optimizers()):
        pass


@slow
def test_a_custom_loop_does_not_wait_for_a_rank_that_has_exited():
    first, _ = run(2, loop_with_a_failing_peer, limit=15, expect_failure=True)
    assert first.startswith("RuntimeError")


@pytest.mark.parametrize(("torchrun", "value", "used"), [(True, "1", "0"), (True, "3", "3"), (False, "1", "1")])
def test_torchruns_nccl_default_is_not_the_users_choice(monkeypatch, torchrun, value, used):
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    monkeypatch.setenv(name, value)
    if torchrun:
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    with nccl_settings():
        assert os.environ[name] == used
    assert os.environ[name] == value


def pod(_: int, address: str) -> int:
    """Train as the second pod of a PyTorchJob whose first pod is away."""
    for name in ("TORCHELASTIC_RUN_ID", "LOCAL_WORLD_SIZE", "GROUP_RANK", "LOCAL_RANK"):
        del os.environ[name]
    os.environ.update(WORLD_SIZE="2", RANK="1", MASTER_ADDR=NO_HOST)
    model = Model()
    optimizer = model.configure_optimizers()
    with local_steps(model, optimizer, SlowMo(sync_every=4), Elastic(address)):
        model.training_step(torch.ones(4), 0).backward()
        optimizer.step()
    refused = trainer(1, SlowMoStrategy(elastic=Elastic(address)), plugins=[KubeflowEnvironment()])
    with pytest.raises(ValueError, match="KubeflowEnvironment makes one elastic worker of all pods"):
        refused.fit(Model(), batches())
    fitting = trainer(1, SlowMoStrategy(SlowMo(sync_every=4), elastic=Elastic(address)))
    fitting.fit(Model(), batches())
    return fitting.global_step


def test_a_kubeflow_pod_is_an_elastic_worker_of_its_own():
    with rendezvous() as (host, port):
        assert run_trainers(1, pod, f"{host}:{port}", limit=30) == [16]


def lose_a_rank_after_the_fit(rank: int) -> None:
    fitting = trainer(2, SlowMoStrategy(timeout=600), max_steps=2)
    fitting.fit(Regression(), data(rank))
    if rank == 0:
        with pytest.raises(SyncError, match="before this call of the Trainer"):
            fitting.test(Regression(), data(0))


def test_a_rank_that_exits_between_two_calls_is_noticed_before_the_timeout():
    run_trainers(2, lose_a_rank_after_the_fit)
