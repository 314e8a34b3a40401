"""Sharded checkpoints keep their state on another device mesh, and survive a kill while they are saved."""

import os
from contextlib import nullcontext
from functools import cache, partial
from unittest.mock import patch

import fsspec
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

from lightning_slowmo import Lean, QuantizedModelParallelStrategy, SlowMo, SlowMoStrategy
from lightning_slowmo.checkpoints import checkpoint, sharded_folder
from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from lightning_slowmo.checkpoints.worker_files import worker_folder
from recipes.storage import checkpoints
from tests.buckets import bucket
from tests.harness import run, run_trainers
from tests.kills import killed_at_any_moment
from tests.strategies.models import trainer
from tests.strategies.sharded_fits import BATCHES, LanguageModel, assert_equal, fit, sharded

pytestmark = pytest.mark.processes

SLOWMO, LEAN = SlowMo(sync_every=3, slow_momentum=0.5), Lean(outer_momentum=0.5)
FILE = {"save_distributed_checkpoint": False}
LIGHTNING, TWO_SHARDS = partial(ModelParallelStrategy, 2, 1), partial(sharded, SLOWMO, 1)
TWO_DIMENSIONS = partial(sharded, SLOWMO, 1, tensor_parallel_size=2)
CHECKPOINTED = {"features": ["activation checkpointing", "tied"]}

CHANGES = {
    "to two workers": (2, TWO_SHARDS, partial(sharded, SLOWMO, 2), {}),
    "from Lightning's folder": (2, LIGHTNING, TWO_SHARDS, CHECKPOINTED),
    "from Lightning's file": (2, partial(LIGHTNING, **FILE), TWO_SHARDS, {}),
    "folder to Lightning": (2, TWO_SHARDS, LIGHTNING, {}),
    "file to Lightning": (2, partial(TWO_SHARDS, **FILE), LIGHTNING, {}),
    "file to whole models": (2, partial(TWO_SHARDS, **FILE), partial(SlowMoStrategy, SLOWMO), {}),
    "from whole models": (2, partial(SlowMoStrategy, SLOWMO), TWO_SHARDS, CHECKPOINTED),
    "from two dimensions": (4, TWO_DIMENSIONS, partial(sharded, SLOWMO), {}),
    "file to two dimensions": (4, partial(sharded, SLOWMO, **FILE), TWO_DIMENSIONS, {}),
}
"""The number of processes, the strategy that saves, the one that resumes, and options of both runs."""

QUICK = "to two workers", "from Lightning's folder"


def save(rank, processes, make_strategy, folder, **options):
    return fit(rank, processes, make_strategy(), save=folder, max_epochs=1, **options)


def resume(rank, processes, make_strategy, folder, **options):
    return fit(rank, processes, make_strategy(), resume=folder / f"step={BATCHES}.ckpt", **options)


def assert_state_carries_over(first, resumed):
    saved = first[BATCHES]
    assert all(saved["optimizer"].values())
    assert not saved["slow"] or any(momentum.any() for _, momentum in saved["slow"].values())
    for part in ("weights", "optimizer", "slow"):
        if saved[part] and resumed["start"][part]:  # Lightning's strategy has no slow state
            assert_equal(resumed["start"][part], saved[part])
    assert resumed["losses"][-1] < first["losses"][-1]


@pytest.mark.slow
def test_lean_on_2_by_2_resumes_on_2_by_3_and_on_3_by_2_with_the_saved_state(tmp_path):
    first = run_trainers(4, save, 4, partial(sharded, LEAN), tmp_path)[0]
    for workers in (2, 3):
        for resumed in run_trainers(6, resume, 6, partial(sharded, LEAN, workers), tmp_path):
            assert_state_carries_over(first, resumed)


def change_strategies(rank, names, folder):
    return {
        name: (save(rank, n, before, folder / name, **options), resume(rank, n, after, folder / name, **options))
        for name, (n, before, after, options) in CHANGES.items()
        if name in names
    }


@pytest.fixture(scope="module")
def changed(tmp_path_factory):
    """Runs several changes in the same processes, because a process's first fit is slow."""
    return cache(lambda n, names: run_trainers(n, change_strategies, names, tmp_path_factory.mktemp("changes")))


@pytest.mark.parametrize("name", [pytest.param(n, marks=[pytest.mark.slow] * (n not in QUICK)) for n in CHANGES])
def test_another_mesh_or_strategy_resumes_with_the_saved_state(changed, name):
    processes = CHANGES[name][0]
    slow = tuple(other for other in CHANGES if CHANGES[other][0] == processes and other not in QUICK)
    ranks = changed(processes, QUICK if name in QUICK else slow)
    for results in ranks:
        assert_state_carries_over(ranks[0][name][0], results[name][1])


def write(path, step, kind):
    if kind == "folder":
        sharded_folder.write_folder(path, {"step": torch.full([step], step)}, {"step": step}, None)
        return
    with sharded_folder.making_room(path, plugin := StreamingCheckpointIO()):
        plugin.save_checkpoint({"step": step}, path)


def read(path):
    path = sharded_folder.finish_save(path)
    if path.is_file():
        return torch.load(path)["step"]
    step = torch.load(path / "meta.pt")["step"]
    assert sharded_folder.read_folder(path, ["step"])["step"].tolist() == [step] * step
    return step


def overwrite_and_kill(rank, folder):
    mounts = {"disk": nullcontext, "bucket": bucket, "files are renamed": partial(bucket, renames_files=True)}
    changes = [(name, "folder", "folder") for name in mounts] + [("disk", "file", "folder"), ("disk", "folder", "file")]
    for number, (name, old, new) in enumerate(changes):
        live = folder / f"live{number}"
        write(live / "last.ckpt", 1, old)
        if old == new:
            (live / "last.ckpt/notes.txt").touch()
        with mounts[name](live), killed_at_any_moment(live, folder / f"kills{number}") as left:
            write(live / "last.ckpt", 2, new)
        assert (live / "last.ckpt/notes.txt").exists() == (old == new)
        steps = [read(copy / "last.ckpt") for copy in left]
        assert (steps, set(steps)) == (sorted(steps), {1, 2}), (name, old, new)
        for copy, step in zip(left, steps, strict=True):
            with mounts[name](copy), killed_at_any_moment(copy, f"{copy} again") as again:
                write(copy / "last.ckpt", 3, "folder")
            assert min(read(each / "last.ckpt") for each in again) >= step
            assert [each.name for each in copy.rglob("*") if each.is_dir()] == ["last.ckpt"]
            assert read(copy / "last.ckpt") == 3


def test_one_or_two_kills_during_saves_leave_the_previous_or_the_new_checkpoint(tmp_path):
    run(1, overwrite_and_kill, tmp_path)


def overwrite_with_quantized_fsdp(rank, folder):
    fabric = Fabric(accelerator="cpu", devices=1, strategy="quantized_fsdp")
    fabric.launch()
    model = fabric.setup(fully_shard(torch.nn.Linear(2, 2), mesh=fabric.strategy.device_mesh["data_parallel"]))
    fitting = trainer(1, QuantizedModelParallelStrategy(), max_epochs=1)
    fitting.fit(LanguageModel(), torch.utils.data.DataLoader(torch.arange(6).view(2, 3), batch_size=None))
    saves = {
        "fabric": (model, lambda path: fabric.save(path, {"state_dict": model})),
        "trainer": (fitting.lightning_module, fitting.save_checkpoint),
    }
    for name, (module, save_to) in saves.items():
        for step in (1, 2):
            for p in module.parameters():
                p.detach().fill_(step)
            with killed_at_any_moment(folder / name, folder / f"{name}{step}") as left:
                save_to(folder / name / "last.ckpt")
        states = [checkpoints.load(copy / "last.ckpt")["state_dict"] for copy in left]
        values = [torch.cat([t.flatten() for t in state.values()]).unique().item() for state in states]
        assert (values, set(values)) == (sorted(values), {1, 2})


def test_a_kill_during_a_save_of_quantized_fsdp_leaves_the_previous_or_the_new_checkpoint(tmp_path):
    run_trainers(1, overwrite_with_quantized_fsdp, tmp_path)


def resume_with_other_meshes(rank, folder):
    def without_comparable_attributes(mesh):
        return {key: value for key, value in pickled(mesh).items() if key != "_preserve_rank_order"}

    pickled = getattr(DeviceMesh, "__getstate__", vars)
    with (
        patch.object(checkpoint, "with_plain_shards", lambda state, _: state),
        patch.object(DeviceMesh, "__getstate__", without_comparable_attributes, create=True),
    ):
        save(rank, 2, partial(sharded, SLOWMO), folder / "pickled")
    whole = fit(rank, 2, sharded(SLOWMO), save=folder / "plain")
    for name in ("pickled", "plain"):
        assert_equal(resume(rank, 2, partial(sharded, SLOWMO), folder / name)["end"], whole["end"])


def test_per_worker_files_have_no_mesh_and_those_with_another_torchs_resume_exactly(tmp_path):
    run_trainers(2, resume_with_other_meshes, tmp_path)
    for name in ("pickled", "plain"):
        has_mesh = {b"torch.distributed" in content for content in contents(tmp_path / name / ".slowmo").values()}
        assert has_mesh == {name == "pickled"}


def trained(strategy, *callbacks, path=None):
    """Return a Trainer that has taken two steps."""
    fitting = trainer(2, strategy, max_epochs=1, callbacks=[*callbacks], enable_checkpointing=bool(callbacks))
    batches = torch.utils.data.DataLoader(torch.arange(6).view(2, 3), batch_size=None)
    fitting.fit(LanguageModel(), batches, ckpt_path=path)
    return fitting


def resume_from_other_weights(rank, folder):
    """Return whether the slow momentum is kept on another mesh: as saved, with an edit, and if loaded after the fit."""
    fitting = trained(TWO_SHARDS(**FILE, save_worker_state=False))
    fitting.save_checkpoint(folder / "same")
    if rank == 0:
        content = torch.load(folder / "same")
        content["state_dict"]["out.weight"][-1] = 0  # in the second shard
        torch.save(content, folder / "edited")
    if rank == 1:
        fitting.lightning_module.out.weight.detach().to_local().zero_()
    fitting.save_checkpoint(folder / "loaded")
    kept = {}
    for name in ("same", "edited", "loaded"):
        fitting = trained(sharded(SLOWMO, 2), path=folder / name)
        (runtime,), module = fitting.strategy.engine.runtimes, fitting.lightning_module
        kept[name] = [bool(runtime.state[p]) and p not in runtime.overwritten for p in module.out.parameters()]
    return kept


def test_slow_state_is_kept_on_another_mesh_only_for_the_weights_that_it_was_saved_with(tmp_path):
    for kept in run_trainers(2, resume_from_other_weights, tmp_path):
        assert kept == {"same": [True, True], "edited": [False, True], "loaded": [False, True]}


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def save_to_links(rank, folder):
    """Save a folder and a file to links that point to a checkpoint, and remove a third link."""
    as_folder, as_file = trained(TWO_SHARDS()), trained(TWO_SHARDS(**FILE))
    as_folder.save_checkpoint(folder / "best/x.ckpt")
    before = contents(folder / "best")
    for name in ("folder", "file", "removed") if rank == 0 else ():
        (folder / f"{name}.ckpt").symlink_to("best/x.ckpt")
        (folder / ".slowmo/workers").mkdir(parents=True, exist_ok=True)
        (folder / f".slowmo/workers/{name}.ckpt.slowmo").symlink_to(worker_folder(folder / "best/x.ckpt"))
    torch.distributed.barrier()
    trained(TWO_SHARDS(), ModelCheckpoint(folder, "folder", enable_version_counter=False, every_n_train_steps=1))
    as_file.save_checkpoint(folder / "file.ckpt")
    as_folder.strategy.remove_checkpoint(folder / "removed.ckpt")
    torch.distributed.barrier()
    assert contents(folder / "best") == before


def test_saving_to_a_link_or_removing_it_leaves_its_target_alone(tmp_path):
    run_trainers(2, save_to_links, tmp_path)
    assert not any(path.is_symlink() or "removed" in path.name for path in tmp_path.rglob("*"))
    assert (tmp_path / "folder.ckpt/meta.pt").is_file()
    assert (tmp_path / "file.ckpt").is_file()


class Bucket(LocalFileSystem):
    """Keeps the files of ``bucket://`` in the folder ``remote``."""

    protocol = "bucket"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(str(path).replace("bucket://", "remote/"))


def save_to_urls(rank, folder):
    os.chdir(folder)
    os.environ["HOME"] = str(folder / "home")
    fsspec.register_implementation("bucket", Bucket)
    whole = fit(rank, 2, sharded(SLOWMO, **FILE), save="bucket://run")
    resumed = fit(rank, 2, sharded(SLOWMO, **FILE), resume=f"bucket://run/step={BATCHES}.ckpt")
    assert_equal(resumed["end"], whole["end"])
    for saving in (ModelCheckpoint("bucket://refused", save_top_k=0), OnExceptionCheckpoint("bucket://refused")):
        with pytest.raises(ValueError, match="A URL cannot hold"):
            trained(TWO_SHARDS(), saving)
    fitting = trained(TWO_SHARDS())
    with pytest.raises(ValueError, match="A URL cannot hold"):
        fitting.save_checkpoint("bucket://refused/x.ckpt")
    fitting.save_checkpoint("~/x.ckpt")


def test_a_single_file_is_saved_to_a_url_and_a_folder_is_refused(tmp_path):
    run_trainers(2, save_to_urls, tmp_path)
    found = {str(path.relative_to(tmp_path)) for path in tmp_path.glob("*/*")}
    assert found == {"remote/run", "home/x.ckpt", "home/.slowmo"}


def save_below_a_file(rank, folder):
    (folder / "file").touch()
    sharded_folder.write_folder(folder / "file/last.ckpt", {"x": torch.ones(1)}, {}, torch.distributed.new_group([0]))


def test_a_failed_save_is_an_error_on_all_ranks(tmp_path):
    writer, other = run(2, save_below_a_file, tmp_path, expect_failure=True)
    assert "NotADirectoryError" in writer
    assert "Another rank cannot write the checkpoint" in other
