"""A run that SLURM's signals interrupt ends as an uninterrupted one."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace

import lightning as L
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from recipes.report.runs import read_history
from recipes.storage.checkpoint_io import AtomicCheckpointIO
from recipes.storage.record import Record
from recipes.training import callbacks, requeue, slurm
from tests.harness import run_trainers
from tests.recipes import fake_slurm
from tests.recipes.data import TINY_TRANSFORMER, write_sentences, write_tree
from tests.recipes.outputs import read_wandb
from tests.recipes.small_runs import TINY, command, composed, finish, train, train_here

RUN = ("trainer.max_epochs=2", "trainer.log_every_n_steps=1", f"+callbacks.signal._target_={__name__}.Signal")
DROPOUT = f"model.network._target_={__name__}.with_dropout"


def with_dropout(**_):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Dropout(), nn.Linear(16, 10))


class Signal(L.Callback):
    """In a job, the last rank receives a signal in every backward pass."""

    number = signal.SIGUSR1

    def on_before_backward(self, trainer, *_):
        processes = dist.get_world_size() if dist.is_initialized() else 1  # trainer.world_size counts simulated workers
        if slurm.in_job() and self.number and trainer.global_rank == processes - 1:
            signal.raise_signal(self.number)


class Shuffled(L.LightningDataModule):
    def __init__(self, num_workers=0, **_):
        super().__init__()
        self.data, self.num_workers = TensorDataset(torch.randn(64, 64), torch.arange(64) % 10), num_workers

    def train_dataloader(self):
        return DataLoader(self.data, 8, shuffle=True, num_workers=self.num_workers)

    def val_dataloader(self):
        return DataLoader(self.data, 64)

    test_dataloader = val_dataloader


@pytest.fixture(autouse=True)
def no_signals_yet(monkeypatch):
    monkeypatch.setattr(slurm, "received", set())
    handlers = {number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGUSR2)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


def enter_job(folder, **commands):
    fake_slurm.install(folder, **commands)
    os.environ["SLURM_JOB_ID"] = "7"


def exit_codes(run):
    """Start a run until it finishes, and return the exit codes of its interrupted starts."""
    codes = []
    while len(codes) < 50:
        slurm.received.clear()
        try:
            run()
            return codes
        except SystemExit as stop:
            codes.append(stop.code)
    raise AssertionError("the run makes no progress")


def losses(folder):
    history = read_history(folder)
    return {(step, name): row[name] for step, row in history.items() for name in row if name.endswith("loss")}


def overrides_of(kind, folder):
    if kind == "translation":
        pytest.importorskip("fairseq_cli")
        write_sentences(folder)
        return ["experiment=wmt16/local_adam", f"data.root={folder}", "data.max_tokens=50", *TINY_TRANSFORMER]
    if kind in ("image files", "cached images"):
        write_tree(folder, size=8)
        sizes = ["data.size=8", "data.resize=8", "data.batch_size=4", "model.network.inputs=192"]
        cache = folder.with_name("cache") if kind == "cached images" else "null"
        return ["data=imagenet", f"data.root={folder}", f"data.cache={cache}", "data.num_workers=0", *sizes]
    return {
        "augmented": [DROPOUT, "data.crop=1", "strategy=lean", "schedule=cosine"],
        "accumulated": [DROPOUT, "strategy=slowmo_osgp", "trainer.accumulate_grad_batches=2"],
        "by steps": [DROPOUT, "trainer.max_steps=7", "trainer.val_check_interval=2"],
        "custom": [DROPOUT, f"data._target_={__name__}.Shuffled"],
        "prefetched": [DROPOUT, f"data._target_={__name__}.Shuffled", "+data.num_workers=1"],
    }[kind]


SLOW_KINDS = [
    pytest.param(kind, marks=pytest.mark.slow)
    for kind in ("by steps", "prefetched", "image files", "cached images", "translation")
]


@pytest.mark.parametrize("kind", ["augmented", "accumulated", "custom", *SLOW_KINDS])
def test_a_run_that_is_requeued_after_every_step_logs_the_losses_of_an_uninterrupted_one(kind, tmp_path):
    words = [*overrides_of(kind, tmp_path / "data"), *RUN]
    steps = train_here(tmp_path / "whole", *words).steps
    enter_job(tmp_path)
    assert exit_codes(lambda: train_here(tmp_path / "pieces", *words)) == [0] * (steps - 1)
    assert (tmp_path / "controlled").read_text() == "requeue 7\n" * (steps - 1)
    assert losses(tmp_path / "pieces") == losses(tmp_path / "whole")
    assert not (tmp_path / "pieces/checkpoints/resume").exists()


def _whole_and_in_pieces(rank, whole, pieces, folder):
    train(rank, whole)
    enter_job(Path(folder, str(rank)))
    try:
        return exit_codes(lambda: train(rank, pieces))
    finally:
        del os.environ["SLURM_JOB_ID"]


@pytest.mark.processes
@pytest.mark.parametrize(
    "strategy", ["ddp", *(pytest.param(s, marks=pytest.mark.slow) for s in ("lean", "slowmo_osgp"))]
)
def test_all_ranks_save_the_same_step_when_one_has_the_signal(strategy, tmp_path):
    words = [
        *RUN,
        DROPOUT,
        "data.crop=1",
        f"strategy={strategy}",
        f"trainer.limit_train_batches={3 if strategy == 'ddp' else 20}",
    ]
    runs = [composed({tmp_path / name: words}) for name in ("whole", "pieces")]
    first, second = run_trainers(2, _whole_and_in_pieces, *runs, str(tmp_path))
    assert first == second != []
    assert losses(tmp_path / "pieces") == losses(tmp_path / "whole")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "workers",
    [
        ("trainer.devices=4", "strategy.processes_per_worker=2", DROPOUT),
        ("experiment=text/slowmo_fsdp", "data.length=8"),
    ],
    ids=["hierarchical", "sharded"],
)
def test_workers_of_several_processes_are_requeued_exactly(workers, tmp_path):
    words = [*RUN, *workers, "strategy.algorithm.sync_every=3", "trainer.limit_train_batches=4"]
    words += ["trainer.limit_val_batches=1", "trainer.limit_test_batches=1"]
    runs = [composed({tmp_path / name: words}) for name in ("whole", "pieces")]
    codes = run_trainers(4, _whole_and_in_pieces, *runs, str(tmp_path))
    assert codes == 4 * [codes[0]]
    assert set(codes[0]) == {0}
    assert losses(tmp_path / "pieces") == losses(tmp_path / "whole")


def test_sigterm_saves_without_requeueing(tmp_path, monkeypatch):
    monkeypatch.setattr(Signal, "number", signal.SIGTERM)
    enter_job(tmp_path)
    assert exit_codes(lambda: train_here(tmp_path, *RUN, "trainer.max_steps=2")) == [128 + signal.SIGTERM]
    assert (tmp_path / "controlled").read_text() == ""


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_wandb_marks_an_interrupted_start_as_preempted(number, tmp_path, monkeypatch):
    monkeypatch.setattr(Signal, "number", number)
    enter_job(tmp_path)
    exit_codes(lambda: train_here(tmp_path, *RUN, "trainer.max_steps=2", "logger=wandb"))
    ends = []
    for path in sorted(tmp_path.glob("wandb/offline-run-*/*.wandb")):
        for record in read_wandb(path):
            if (kind := record.WhichOneof("record_type")) in ("preempting", "exit"):
                ends.append(record.exit.exit_code if kind == "exit" else kind)
    assert ends == ["preempting", 1, 0]


def test_a_job_that_cannot_be_requeued_trains_on(tmp_path):
    enter_job(tmp_path, scontrol="echo disabled >&2; exit 1")
    with pytest.warns(UserWarning, match=r"cannot be requeued \(disabled\)"):
        assert train_here(tmp_path, *RUN, "trainer.max_steps=2").steps == 2


@pytest.mark.parametrize("strategy", ["lean", "slowmo_osgp", "choco_sgd"])
def test_periodic_checkpoints_change_no_loss_and_add_no_bytes(strategy, tmp_path, monkeypatch):
    words = [*RUN, f"strategy={strategy}", "trainer.limit_train_batches=7"]
    expected, kept = train_here(tmp_path / "whole", *words), []
    files = "*/*/resume/**/step_*"
    monkeypatch.setattr(Signal, "on_before_backward", lambda *_: kept.append(sorted(tmp_path.glob(files))))
    monkeypatch.setattr(requeue, "MIN_INTERVAL", 0)
    monkeypatch.setattr(requeue, "MAX_OVERHEAD", float("inf"))
    enter_job(tmp_path)
    record = train_here(tmp_path / "saving", *words)
    assert record.payload_mb == expected.payload_mb
    assert (
        record.payload_mb < record.mb_sent <= expected.mb_sent
    )  # a checkpoint's barrier may replace a control message
    assert losses(tmp_path / "saving") == losses(tmp_path / "whole")
    assert [path.name for path in kept[-1]] == ["step_13.ckpt.slowmo", "step_13.ckpt"]


def test_a_requeued_job_does_not_repeat_a_finished_run(tmp_path):
    train_here(tmp_path, "trainer.max_epochs=1")
    finished = Record.read(tmp_path).finished
    os.environ["SLURM_RESTART_COUNT"] = "1"
    assert train_here(tmp_path, "trainer.max_epochs=1").finished == finished


def test_checkpoints_are_replaced_by_renaming_a_file_beside_them(tmp_path, monkeypatch):
    renamed, replace = [], os.replace

    def record(source, target):
        renamed.append((Path(source).parent, Path(target)))
        replace(source, target)

    monkeypatch.setattr(os, "replace", record)
    train_here(tmp_path, "callbacks=checkpoint", "trainer.max_epochs=2")
    files = [*tmp_path.rglob("*.ckpt"), *tmp_path.rglob("*.state")]
    counts = {path.name: renamed.count((path.parent, path)) for path in files}
    assert (counts.pop("last.ckpt"), counts.pop("weights.ckpt")) == (2, 1)
    assert [*counts.values()] == [1, 1]  # each save gives the per-worker files new names


def test_the_training_time_leaves_out_validations_and_checkpoint_writes(tmp_path, monkeypatch):
    clock, save = SimpleNamespace(now=0), AtomicCheckpointIO.save_checkpoint

    def step(*_):
        clock.now += 1

    def validate_slowly(*_):
        clock.now += 100

    def save_slowly(*args, **kwargs):
        clock.now += 100
        save(*args, **kwargs)

    monkeypatch.setattr(callbacks, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(Signal, "on_train_batch_end", step)
    monkeypatch.setattr(Signal, "on_validation_batch_end", validate_slowly)
    monkeypatch.setattr(AtomicCheckpointIO, "save_checkpoint", save_slowly)
    assert train_here(tmp_path, *RUN, "callbacks=checkpoint").ms_per_step == 1000
    assert clock.now > 100
    logged = {step: row["progress/seconds"] for step, row in read_history(tmp_path).items() if "val/loss" in row}
    assert logged == {3: 4, 7: 8}


@pytest.mark.processes
def test_a_requeued_job_finds_a_folder_that_its_project_names_after_the_time(tmp_path):
    job = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_NTASKS": "1", "SLURM_PROCID": "0"}
    words = [*TINY, "trainer.max_epochs=1", "sweep_name=${now:%S_%f}", "hydra.run.dir=logs/${now:%Y}/${sweep_name}"]
    for restarts in "01":
        code, output = finish(command("train", tmp_path, *words, **job, SLURM_RESTART_COUNT=restarts))
        assert code == 0, output
    (result,) = tmp_path.rglob("result.json")  # the second start has found the first one's result
    assert result.relative_to(tmp_path).parts[:2] == ("logs", "slurm_7")
