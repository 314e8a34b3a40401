"""Hosts without a shared disk load the checkpoint that only the first one has."""

import os
import shutil
import signal
import sys
import tempfile
import warnings
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.cli import LightningCLI
from torch.distributed.fsdp import fully_shard
from torch.serialization import get_crc32_options, set_crc32_options

from lightning_slowmo import QuantizedModelParallelStrategy, SlowMoModelParallelStrategy
from lightning_slowmo.checkpoints import sending
from lightning_slowmo.checkpoints.locating import version_at
from tests.checkpoints.saving import INEXACT
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

DISK = "/proc/self/cwd"
"""A path that leads to another folder on each host."""

HOSTS = 0, 1, 1
"""The host of each rank."""


def enter_host(rank, top):
    for name in ("disk", "tmp"):
        (top / f"{name}{HOSTS[rank]}").mkdir(exist_ok=True)
    os.chdir(top / f"disk{HOSTS[rank]}")
    tempfile.tempdir = str(top / f"tmp{HOSTS[rank]}")
    warnings.filterwarnings("error", INEXACT)
    sending.PART_BYTES = 4000


def observed(function):
    """Return a function's result or its error, and the bytes of checkpoints that this rank has received."""
    original = sending.Transfer._write
    with patch.object(sending.Transfer, "_write", autospec=True, side_effect=original) as write:
        try:
            result = function()
        except Exception as error:
            result = f"{type(error).__name__}: {error}"
    return result, sum(len(call.args[1]) for call in write.call_args_list)


def fit(rank, name, folder, epochs, resume=None, **options):
    saving = ModelCheckpoint(monitor="val_loss", save_last=True, filename="{epoch}-{val_loss}")  # it differs by rank
    saving.dirpath = f"{DISK}/{folder}"
    fitting = trainer(len(HOSTS), name, max_epochs=epochs, callbacks=saving, enable_checkpointing=True)
    fitting.fit(Regression(adam=True), data(rank, 16), data(rank + 9, 4), ckpt_path=resume, **options)
    return fitting


def fit_fabric(rank, name, epochs, save=None, resume=None):
    fabric = Fabric(accelerator="cpu", devices=len(HOSTS), strategy=name)
    fabric.launch()
    module = Regression()
    model, optimizer = fabric.setup(module.net, torch.optim.Adam(module.parameters(), 0.05))
    state = {"model": model, "optimizer": optimizer, "epoch": 0}
    if resume:
        fabric.load(resume, state)
    while state["epoch"] < epochs:
        for inputs, targets in data(rank, 16):
            optimizer.zero_grad()
            fabric.backward((model(inputs) - targets).square().mean())
            optimizer.step()
        state["epoch"] += 1
        if save and state["epoch"] == 1:
            fabric.save(save, state)
    fabric.strategy.finish()
    return numbers(module)


def copy_to_second_host(rank, top, source, target):
    dist.barrier()
    if rank == 1:
        Path(target).parent.mkdir(exist_ok=True)
        shutil.copy(top / "disk0" / source, target)
    dist.barrier()


def resume_on_hosts(rank, top, name):
    enter_host(rank, top)

    def weights(*arguments, **options):
        return numbers(fit(rank, name, *arguments, **options).lightning_module)

    def evaluate(fitting):
        fitting.test(dataloaders=data(9, 4), ckpt_path="best", verbose=False)
        return numbers(fitting.lightning_module)

    whole = fit(rank, name, "whole", 2)
    found = {"whole": (numbers(whole.lightning_module), 0), "best": observed(partial(evaluate, whole))}
    if rank == 0:
        found["best file"] = numbers(Regression.load_from_checkpoint(whole.checkpoint_callback.best_model_path))

    fit(rank, name, "run", 1)
    found["size"] = os.path.getsize(top / "disk0/run/last.ckpt")
    copy_to_second_host(rank, top, "run/last.ckpt", "copy.ckpt")
    found["own copy"] = observed(partial(weights, "a", 2, "copy.ckpt" if rank else f"{DISK}/run/last.ckpt"))
    found["if it exists"] = observed(partial(weights, "b", 2, None if rank else f"{DISK}/run/last.ckpt"))
    copy_to_second_host(rank, top, "whole/last.ckpt", "run/last.ckpt")
    found["another version"] = observed(partial(weights, "c", 2, f"{DISK}/run/last.ckpt"))
    found["is untouched"] = rank == 0 or version_at("run/last.ckpt") == version_at(top / "disk0/whole/last.ckpt")
    copy_to_second_host(rank, top, "run/last.ckpt", "only here/last.ckpt")
    found["only on the second"] = observed(partial(weights, "only here", 2, "last"))
    found["not on the first"] = observed(partial(weights, "d", 2, f"{DISK}/copy.ckpt"))

    fit(rank, name, "killed", 1)
    found["last"] = observed(partial(weights, "killed", 2, "last"))

    found["fabric whole"] = fit_fabric(rank, name, 2, save=f"{DISK}/fabric/a.ckpt")
    found["fabric"] = observed(partial(fit_fabric, rank, name, 2, resume=f"{DISK}/fabric/a.ckpt"))
    dist.barrier()
    return found | {"leftovers": [*Path(tempfile.gettempdir()).glob("slowmo-*")]}


@pytest.fixture(scope="module", params=["lean", "quantized"])
def ranks(request, tmp_path_factory):
    return run_trainers(len(HOSTS), resume_on_hosts, tmp_path_factory.mktemp("hosts"), request.param)


@pytest.mark.processes
@pytest.mark.parametrize("case", ["last", "if it exists", "another version"])
def test_a_host_without_the_file_receives_it_once_and_resumes_exactly(ranks, case):
    assert [each[case][0] for each in ranks] == [ranks[0]["whole"][0]] * 3
    assert [bool(each[case][1]) for each in ranks] == [False, True, False]
    assert ranks[1]["another version"][1] == ranks[0]["size"] > 4000
    assert all(each["is untouched"] and not each["leftovers"] for each in ranks)


@pytest.mark.processes
def test_a_host_with_a_copy_receives_nothing(ranks):
    assert [each["own copy"] for each in ranks] == [ranks[0]["whole"]] * 3


@pytest.mark.processes
def test_the_best_checkpoint_is_that_of_rank_0(ranks):
    assert [each["best"][0] for each in ranks] == [ranks[0]["best file"]] * 3


@pytest.mark.processes
def test_a_checkpoint_that_the_first_host_lacks_is_not_the_last_and_an_error_by_its_path(ranks):
    for each in ranks:
        assert each["only on the second"] == each["whole"]
        assert f"Rank 0 cannot read the checkpoint {DISK}/copy.ckpt" in each["not on the first"][0]


@pytest.mark.processes
def test_fabric_resumes_exactly(ranks):
    assert [each["fabric"][0] for each in ranks] == [ranks[0]["fabric whole"]] * 3
    assert [bool(each["fabric"][1]) for each in ranks] == [False, True, False]


class RunsCode:
    def __reduce__(self):
        return os.mkdir, ("has run",)


def load_with_fabric(rank, top, name):
    enter_host(rank, top)
    fabric = Fabric(accelerator="cpu", devices=len(HOSTS), strategy=name)
    fabric.launch()
    model = {"model": (module := Regression()).state_dict()}

    def position(path, load=fabric.load):
        load(path, state := {"model": module, "position": None})
        return state["position"]

    torch.save(model | {"position": rank}, f"rank{rank}.pt")
    if rank < 2:
        torch.save(model | {"position": HOSTS[rank]}, "host.pt")
    found = {}
    if rank == 0:
        os.mkdir("shard0")
        torch.save(model | {"position": 0}, "shard0/data.pt")
        torch.save(model | {"position": RunsCode()}, "unsafe.pt")
        torch.save(module.state_dict(), "raw.pt")
        fabric.load_raw("raw.pt", module)
        found["alone"] = fabric.strategy.load_checkpoint("host.pt")["position"]
        found["alone"] += position("host.pt", fabric.strategy.load_checkpoint)
    fabric.barrier()
    found["own"] = observed(partial(position, f"{DISK}/rank{rank}.pt"))
    found["data"] = observed(lambda: fabric.load(f"{DISK}/host.pt")["position"])
    found["missing data"] = observed(lambda: fabric.load(f"{DISK}/shard0/data.pt")["position"])
    if rank:
        fabric.barrier()  # that of rank 0's load
    found["missing shard"] = observed(partial(position, f"{DISK}/shard{rank}/data.pt"))
    found["of the host"] = observed(partial(position, f"{DISK}/host.pt"))
    with torch.inference_mode():
        found["unsafe"] = observed(partial(position, f"{DISK}/unsafe.pt"))
    found["has run"] = os.path.exists("has run")
    tempfile.tempdir = str(top / "absent")
    return found | {"no room": observed(partial(position, f"{DISK}/shard0/data.pt"))}


@pytest.fixture(scope="module", params=["slowmo", "quantized"])
def loads(request, tmp_path_factory):
    return run_trainers(len(HOSTS), load_with_fabric, tmp_path_factory.mktemp("loads"), request.param)


@pytest.mark.processes
def test_one_rank_may_load_through_fabrics_strategy(loads):
    assert loads[0]["alone"] == 0


@pytest.mark.processes
def test_fabric_never_gives_a_rank_the_data_of_rank_0(loads):
    for rank, found in enumerate(loads):
        assert found["own"] == (rank, 0)
        assert found["data"] == (HOSTS[rank], 0)
        assert str(found["missing data"][0]).startswith("FileNotFoundError" if rank else "0")
        assert f"no file at its own path, {DISK}/shard1/data.pt. Copy the file" in found["missing shard"][0]
        assert f"Rank 1 lacks the checkpoint {DISK}/host.pt of rank 0, and has another file" in found["of the host"][0]


@pytest.mark.processes
def test_fabric_reads_what_arrives_safely_and_fails_on_all_ranks_without_room(loads):
    for found in loads:
        assert "Weights only load failed" in found["unsafe"][0]
        assert not found["has run"]
        assert f"{DISK}/shard0/data.pt cannot be sent to the other hosts: rank 1" in found["no room"][0]
        assert "TMPDIR" in found["no room"][0]


def die_in_a_transfer(rank, top):
    enter_host(rank, top)
    fabric = Fabric(accelerator="cpu", devices=len(HOSTS), strategy="quantized")
    fabric.launch()
    write, state = sending.Transfer._write, {"model": Regression(hidden=1000)}

    def write_and_die(*arguments):
        write(*arguments)
        (top / "has written").touch()
        os.kill(os.getpid(), signal.SIGTERM)

    fabric.save("a.ckpt", state)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with patch.object(sending.Transfer, "_write", write_and_die):
        fabric.load(f"{DISK}/a.ckpt", state)


@pytest.mark.processes
def test_a_rank_that_is_terminated_in_a_transfer_leaves_no_part_of_the_file(tmp_path):
    run_trainers(len(HOSTS), die_in_a_transfer, tmp_path, expect_failure=True)
    assert (tmp_path / "has written").exists()
    assert not [file for file in tmp_path.glob("tmp1/slowmo-*/*") if file.is_file()]


class Configured(Regression):
    def __init__(self, rate: float = 0.05, folder: str = "data/default"):
        super().__init__(lr=rate)
        self.save_hyperparameters()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.hparams.rate)

    def train_dataloader(self):
        return data(0, 4)


def resume_with_cli(rank, top):
    enter_host(rank, top)
    sys.argv[1:] = []

    def rate(*words):
        quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
        defaults = quiet | {"accelerator": "cpu", "devices": 2, "strategy": "quantized", "max_epochs": 1}
        cli = LightningCLI(Configured, args=["fit", *words], trainer_defaults=defaults, save_config_callback=None)
        cli.trainer.save_checkpoint("a.ckpt")
        return cli.model.hparams.rate

    rate("--model.rate=0.2", "--model.folder=data/host0")
    folder = f"--model.folder=data/host{rank}"
    commands = [folder], ["--model.rate=0.1", folder], ["--model.rate=0.2"], ["--model.rate=0.2", folder]
    return [observed(partial(rate, f"--ckpt_path={DISK}/a.ckpt", *words))[0] for words in commands]


@pytest.mark.processes
def test_lightning_cli_gets_the_file_only_if_the_hosts_differ_in_nothing_but_the_paths_that_they_pass(tmp_path):
    for *errors, rate in run_trainers(2, resume_with_cli, tmp_path):
        for error, name in zip(errors, ("rate", "rate", "folder"), strict=True):
            assert f"has built its model with another {name}. Copy the file" in error
        assert rate == 0.2


def resume_without_cli(rank, top):
    enter_host(rank, top)
    for epochs, path in (1, None), (2, f"{DISK}/a.ckpt"):
        fitting = trainer(2, "quantized", max_epochs=epochs)
        fitting.fit(Configured(folder=f"cache{rank}"), ckpt_path=path)
        fitting.save_checkpoint("a.ckpt")
    return fitting.current_epoch


@pytest.mark.processes
def test_hyperparameters_may_differ_in_a_program_that_only_imports_lightning_cli(tmp_path):
    assert list(run_trainers(2, resume_without_cli, tmp_path)) == [2, 2]


def resume_hpc(rank, top, name, holder):
    enter_host(rank, top)

    def fit_from(path):
        module = Sharded() if name.endswith("fsdp") else Regression()
        trainer(2, name, max_epochs=1, default_root_dir=DISK).fit(module, data(rank, 4), ckpt_path=path)

    (file := Path("hpc_ckpt_1.ckpt" if rank == holder else "other")).touch()
    on_one = observed(partial(fit_from, "hpc"))[0]
    file.unlink()
    on_none = observed(partial(fit_from, "hpc"))[0]
    fit_from(None)  # as a script does that catches the error at its first start
    return on_none, on_one


@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "holder"), [("slowmo", 0), ("quantized", 0), ("slowmo_fsdp", 1), ("quantized_fsdp", 0)]
)
def test_all_ranks_end_if_only_some_find_an_hpc_checkpoint(name, holder, tmp_path):
    for on_none, on_one in run_trainers(2, resume_hpc, tmp_path, name, holder):
        assert on_none.startswith('ValueError: `.fit(ckpt_path="hpc")` is set but no HPC checkpoint was found')
        assert f'Rank {1 - holder} has no "hpc" checkpoint. Copy the file' in on_one


class Sharded(Regression):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


def resume_shards(rank, top, kind):
    enter_host(rank, top)

    def weights(as_folder, epochs, save=None, resume=None):
        fitting = trainer(2, kind(workers=2, save_distributed_checkpoint=as_folder), max_epochs=epochs)
        fitting.fit(module := Sharded(adam=True), data(rank, 16), ckpt_path=resume)
        if save:
            fitting.save_checkpoint(save)
        return [p.to_local().tolist() for p in module.parameters()]

    weights(False, 1, save=top / "shared/file.ckpt")
    weights(True, 1, save=top / "shared/folder.ckpt")
    expected = weights(False, 2, resume=top / "shared/file.ckpt")
    shutil.copytree(top / "shared", "own", ignore=shutil.ignore_patterns("*.ckpt") if rank else None)
    file = observed(partial(weights, False, 2, resume=f"{DISK}/own/file.ckpt"))
    return expected, file, observed(partial(weights, True, 2, resume=f"{DISK}/own/folder.ckpt"))


@pytest.mark.processes
@pytest.mark.parametrize("kind", [SlowMoModelParallelStrategy, QuantizedModelParallelStrategy])
def test_a_sharded_model_receives_a_single_file_and_names_a_folder_that_is_missing(kind, tmp_path):
    for rank, (expected, (resumed, received), (error, _)) in enumerate(run_trainers(2, resume_shards, tmp_path, kind)):
        assert (resumed, bool(received)) == (expected, rank == 1)
        assert f"The checkpoint {DISK}/own/folder.ckpt is a sharded folder, which rank 1 lacks" in error


@pytest.mark.parametrize("kind", ["archive", "without checksums", "legacy"])
def test_files_have_one_version_only_if_their_tensors_are_the_same(kind, tmp_path, request):
    request.addfinalizer(partial(set_crc32_options, get_crc32_options()))
    set_crc32_options(kind != "without checksums")
    weights, file = torch.zeros(4), tmp_path / "a.ckpt"
    save = partial(torch.save, {"weights": weights}, file, _use_new_zipfile_serialization=kind != "legacy")
    assert version_at(file) is None
    save()
    copy = shutil.copy(file, tmp_path / "b.ckpt")
    assert version_at(copy) == version_at(file)
    weights[2] = 1
    save()
    assert version_at(copy) != version_at(file)
