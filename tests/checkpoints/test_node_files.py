"""A node writes its state once, and a checkpoint resumes on nodes of any size."""

import warnings
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

from lightning_slowmo import SlowMoStrategy
from lightning_slowmo.strategies.hooks import checkpoints as hooks
from tests.harness import run_trainers
from tests.strategies.models import FEATURES, Regression, data, numbers, trainer

pytestmark = pytest.mark.processes

NAMES = "lean", "slowmo_osgp"  # with and without sharded syncs


class Deep(Regression):
    """Saves after the first epoch, and records the bytes of the tensors that this process receives for that."""

    def __init__(self, path):
        super().__init__(lr=0.01, adam=True)
        torch.manual_seed(0)
        hidden = [nn.Linear(128, 128) for _ in range(4)]
        self.net = nn.Sequential(nn.Linear(FEATURES, 128), nn.BatchNorm1d(128), *hidden, nn.Linear(128, 1))
        self.path, self.received = path, 0

    def on_train_start(self):
        self.start = numbers(self)

    def on_train_epoch_end(self):
        if self.current_epoch == 0:
            with patch.object(dist, "recv", wraps=dist.recv) as recv:
                self.trainer.save_checkpoint(self.path)
            self.received = sum(call.args[0].nbytes for call in recv.call_args_list)


def fit(rank, processes, per_worker, name, path, resume):
    # Without the last option, DDP sums the gradients of more than two processes in another order in its first step.
    strategy = SlowMoStrategy(name, processes_per_worker=per_worker, sync_every=6, find_unused_parameters=True)
    module = Deep(path)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer(processes, strategy).fit(module, data(rank), ckpt_path=path if resume else None)
    warned = "".join(str(w.message) for w in caught if "averaged model" in str(w.message))
    return {"start": module.start, "end": numbers(module), "received": module.received, "warned": warned}


def save_and_resume(rank, size, folder):
    resumes = (False, True) if size > 1 else (False,)  # single processes only give the size of a checkpoint
    return {
        name: [fit(rank, 2 * size, size, name, f"{folder}/{name}/{size}/a.ckpt", resume) for resume in resumes]
        for name in NAMES
    }


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("nodes")


@pytest.fixture(scope="module")
def runs(folder):
    return {size: run_trainers(2 * size, save_and_resume, size, str(folder), limit=240) for size in (1, 3)}


@pytest.mark.parametrize("name", NAMES)
def test_a_checkpoint_does_not_grow_with_the_processes_of_a_node(runs, folder, name):
    one, three = (
        sum(file.stat().st_size for file in Path(folder, name, size).rglob("*") if file.is_file()) for size in "13"
    )
    assert three <= 1.1 * one


@pytest.mark.parametrize("name", NAMES)
def test_nodes_resume_exactly(runs, name):
    for uninterrupted, resumed in (results[name] for results in runs[3]):
        assert not resumed["warned"]
        assert resumed["end"] == uninterrupted["end"]


def test_only_the_process_that_saves_receives_slow_state(runs):
    assert [results["lean"][0]["received"] > 0 for results in runs[3]] == [True] + [False] * 5


@pytest.mark.parametrize(
    ("saved", "processes", "per_worker", "message"),
    [
        (3, 2, None, "2 workers and is resumed by 2, and was saved with another processes_per_worker (3, now 1)"),
        (3, 1, "all", "2 workers and is resumed by 1"),
        (1, 4, 2, "2 workers and is resumed by 2, and was saved with another processes_per_worker (1, now 2)"),
    ],
)
def test_another_node_size_resumes_from_the_average(runs, folder, saved, processes, per_worker, message):
    path = f"{folder}/lean/{saved}/a.ckpt"
    results = run_trainers(processes, fit, processes, per_worker, "lean", path, True)
    average = [t.double().flatten().tolist() for t in torch.load(path)["state_dict"].values()]
    assert message in results[0]["warned"]
    assert all(each["start"] == average != each["end"] == results[0]["end"] for each in results)


def between_a_node_of_one_and_a_process(rank, path, saved, resumed):
    with patch.object(SlowMoStrategy, "node_rank", rank), patch.object(SlowMoStrategy, "set_world_ranks"):
        return fit(rank, 2, saved, "lean", path, False), fit(rank, 2, resumed, "lean", path, True)


@pytest.mark.parametrize(("saved", "resumed"), [("all", None), (None, "all")])
def test_a_node_of_one_process_and_a_single_process_resume_each_other_exactly(tmp_path, saved, resumed):
    for first, second in run_trainers(2, between_a_node_of_one_and_a_process, f"{tmp_path}/a.ckpt", saved, resumed):
        assert first["end"] == second["end"]


def save_on_rank_0(rank, path):
    module, fitting = Regression(), trainer(4, SlowMoStrategy("slowmo", processes_per_worker=2))
    fitting.fit(module, data(rank))
    if rank == 0:
        # As with DDP, the collectives fail when the other ranks exit.
        with patch.object(hooks, "LONE_SAVE_SECONDS", 0), suppress(RuntimeError):
            fitting.save_checkpoint(path)
    return numbers(module)


def test_after_a_fit_rank_0_alone_writes_the_model_and_the_whole_slow_state(tmp_path):
    trained = run_trainers(4, save_on_rank_0, path := f"{tmp_path}/a.ckpt")[0]
    assert numbers(Regression.load_from_checkpoint(path)) == trained
    slow_state = torch.load(path)["slowmo"]["state"]["units"][0]["state"]
    assert sum(entries["anchor"].numel() for entries in slow_state.values()) == sum(map(len, trained))
