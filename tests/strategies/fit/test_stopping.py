"""Signals, clocks and errors: all workers act on them at the same step, whatever else they wait for in a step."""

import os
import signal
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers.logger import DummyLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment

from lightning_slowmo import AllReduce, LocalSGD, SimulatedStrategy, SlowMoStrategy, Workers
from tests.harness import busy, free_port, run, run_trainers
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = pytest.mark.processes


class Disturbed(Regression):
    """On the fifth batch, one worker gets a signal, or fails."""

    def __init__(self, what, waits):
        super().__init__()
        self.what, self.waits, self.saves = what, waits, []

    def on_train_start(self):
        self.trainer.strategy._stopping.requeue = self.requeue

    def requeue(self, *_):
        """What Lightning does on SLURM's signal, but without SLURM."""
        self.saves.append(self.trainer.global_step)
        self.trainer.strategy.for_each_worker(lambda: self.trainer.strategy.engine.enter_consensus())

    def training_step(self, batch, index):
        if (index, self.global_rank) == (4, 0):
            if self.what == "SLURM":
                self.trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)
            elif self.what == "SIGTERM":
                signal.raise_signal(signal.SIGTERM)
            elif self.what == "error":
                raise ValueError("a bad batch")
        loss = super().training_step(batch, index)
        self.log("loss", loss, sync_dist=self.waits)
        return loss


def disturb(rank, folder, ports):
    told = {}
    for name, what, algorithm, waits, options in (
        ("exchanged gradients", "SLURM", AllReduce(), False, {}),
        ("metrics", "SLURM", LocalSGD(8), True, {}),
        ("SIGTERM", "SIGTERM", LocalSGD(8), True, {}),
        ("clock", "", LocalSGD(4), False, {"max_time": {"minutes": 1}}),
        ("error", "error", LocalSGD(4), False, {}),
    ):
        os.environ["MASTER_PORT"] = str(ports.pop())  # or who is early finds the store of the last fit
        module = Disturbed(what, waits)
        last = ModelCheckpoint(f"{folder}/{name}", "{step}", save_last=what == "error", save_on_exception=True)
        strategy = SlowMoStrategy(algorithm, timeout=20 * busy())
        fitting = trainer(2, strategy, max_epochs=1, callbacks=[last], enable_checkpointing=True, **options)
        ended = ""
        try:
            fitting.fit(module, data(rank, 80 + 12 * rank * (name == "clock")))
        except BaseException as error:  # SIGTERM is no Exception
            ended = type(error).__name__
        told[name] = fitting.global_step, module.saves, ended
        torch.distributed.destroy_process_group()
    return told


def test_all_workers_act_at_the_same_step(tmp_path):
    first, second = run_trainers(2, disturb, str(tmp_path), [free_port() for _ in range(5)])
    assert first["exchanged gradients"] == second["exchanged gradients"]
    assert len(first["exchanged gradients"][1]) == 1
    until_the_sync = range(5, 9)  # the lease may end before it
    assert first["metrics"] == second["metrics"] in [(20, [step], "") for step in until_the_sync]
    assert first["SIGTERM"] == second["SIGTERM"] in [(step, [], "SIGTERMException") for step in until_the_sync]
    assert "slowmo" in torch.load(tmp_path / "SIGTERM" / f"step={first['SIGTERM'][0]}.ckpt", weights_only=True)
    assert first["clock"][0] == second["clock"][0] == 23  # the batches of the longer loader
    assert first["error"] == (4, [], "ValueError")
    assert second["error"][2] == "SyncError"


class Requeued(Regression):
    """Gets SLURM's signal in a validation, on both workers, or before it, on one of them."""

    def __init__(self, when):
        super().__init__()
        self.when, self.saves = when, []

    def training_step(self, batch, index):
        if (self.when, index, self.global_rank, self.current_epoch) == ("before it", 7, 1, 0):
            signal.raise_signal(signal.SIGUSR1)
        return super().training_step(batch, index)

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        self.batch = index
        if (self.when, index, self.current_epoch) == ("in a validation", 1, 0):
            signal.raise_signal(signal.SIGUSR1)
        self.batch = None

    def on_save_checkpoint(self, checkpoint):
        self.saves.append((self.trainer.global_step, self.trainer.validating, getattr(self, "batch", None)))


def requeue(rank, folder):
    """With Lightning's own handlers, in a job that SLURM has started; only `scontrol` is pretended."""
    command = Path(folder, f"bin{rank}", "scontrol")
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\necho "$@" >> {folder}/asked\n')
    command.chmod(0o755)
    job = {
        "NTASKS": 2,
        "NTASKS_PER_NODE": 2,
        "PROCID": rank,
        "LOCALID": rank,
        "NODEID": 0,
        "JOB_ID": 4711,
        "JOB_NAME": "train",
    }
    os.environ |= {f"SLURM_{name}": str(value) for name, value in job.items()}
    os.environ["PATH"] = f"{command.parent}:{os.environ['PATH']}"
    told = {}
    for when in ("never", "in a validation", "before it"):
        module, strategy = Requeued(when), SlowMoStrategy(LocalSGD(5), timeout=20 * busy())
        environment = SLURMEnvironment()
        fitting = trainer(2, strategy, plugins=environment, default_root_dir=f"{folder}/{when}")
        fitting.fit(module, data(rank), data(9))
        told[when] = module.saves, numbers(module)
    return told


def test_slurms_signal_saves_at_once_in_a_validation(tmp_path):
    first, second = run_trainers(2, requeue, str(tmp_path))
    assert first == second
    assert first["in a validation"][0] == [(8, True, 1)]
    assert first["before it"][0] == [(8, True, None)]
    assert first["in a validation"][1] == first["before it"][1] == first["never"][1]
    assert (tmp_path / "asked").read_text().split() == ["requeue", "4711"] * 2
    for when in ("in a validation", "before it"):
        assert (tmp_path / when / ".slowmo/workers/hpc_ckpt_1.ckpt.slowmo" / "rank1.state").exists()


@pytest.mark.parametrize("batch", range(5, 9))
@pytest.mark.parametrize(
    "options", [{}, {"accumulate_grad_batches": 2}, {"check_val_every_n_epoch": None, "val_check_interval": 5}], ids=str
)
def test_a_run_that_was_saved_for_a_requeue_validates_and_logs_at_the_steps_of_an_uninterrupted_one(
    tmp_path, batch, options
):
    class Signalled(Regression):
        def on_train_batch_end(self, *_):
            if self.trainer.ckpt_path is None and self.trainer.fit_loop.total_batch_idx == batch:
                self.trainer.strategy._stopping.requeue = lambda *_: self.trainer.save_checkpoint(
                    tmp_path / "requeue.ckpt"
                )
                self.trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)

    def last_validations(checkpoint):
        logger, steps = DummyLogger(), []
        fitting = trainer(1, SimulatedStrategy(LocalSGD(1), 2), max_epochs=4, logger=logger, **options)

        def log_metrics(metrics, step):
            if "val_loss" in metrics:
                steps.append((step, fitting.global_step))

        logger.log_metrics = log_metrics
        fitting.fit(Signalled(), data(0, examples=64), data(9, examples=4), ckpt_path=checkpoint)
        return steps[-2:]

    uninterrupted = last_validations(None)
    assert len(uninterrupted) == 2
    assert last_validations(tmp_path / "requeue.ckpt") == uninterrupted


def come(rank):
    workers = Workers.from_world()
    together = workers.timed_barrier("both are here", 60.0)
    for turn in range(2):
        if turn == rank:
            in_time = workers.timed_barrier("one is late", 0.0 if rank == 0 else 60.0)
        workers.gather_objects(turn)
    return together, in_time


def test_a_timed_barrier_gives_the_same_answer_to_a_straggler():
    assert run(2, come) == [(True, False)] * 2
