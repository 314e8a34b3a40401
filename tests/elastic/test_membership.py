"""Workers that come and go, drawn at random: nobody waits for ever, and all have what a reference has.

CI plays a few events; ``python -m tests.elastic.test_membership --seed 1 --count 200`` plays more. With
``--jobs 4`` it plays four trainings at a time: the same events in less time, while the gaps between steps get longer.
"""

import argparse
import faulthandler
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from itertools import count, product, repeat
from pathlib import Path
from typing import Any

import lightning as L
import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch.distributed.fsdp import fully_shard

from benchmarks.hosts.processes import LIMIT, Patience, _context, busy, free_port, preload
from lightning_slowmo import (
    BMUF,
    Algorithm,
    DiLoCo,
    Elastic,
    ElasticSampler,
    LocalSGD,
    SlowMo,
    SlowMoModelParallelStrategy,
    SlowMoStrategy,
    SyncError,
    local_steps,
)
from lightning_slowmo.elastic.client import RendezvousClient
from lightning_slowmo.elastic.membership import ElasticMembership
from tests.elastic.servers import serve, start
from tests.strategies.models import Regression, data, trainer

LR, MOMENTUM, GRACE, TAU = 0.03, 0.5, 1.0, 10
VALIDATE_EVERY = 27
ALGORITHMS = {
    "local_sgd": LocalSGD(TAU),
    "slowmo": SlowMo(sync_every=TAU, slow_momentum=0.4),
    "bmuf": BMUF(TAU, block_momentum=0.5, block_lr=0.9),
    "diloco": DiLoCo(TAU, outer_lr=0.6, outer_momentum=0.5),
}


def batch(seed: int, index: int) -> tuple[torch.Tensor, torch.Tensor]:
    draw = np.random.default_rng((seed, index))
    inputs = draw.normal(size=(8, 5))
    return torch.from_numpy(inputs), torch.from_numpy(inputs.sum(1, keepdims=True) + 0.1 * draw.normal(size=(8, 1)))


class Log:
    """Writes down each step of a worker before it is made, and each sync."""

    def __init__(self, folder: str, seed: int) -> None:
        self.file, self.steps, self.average = Path(folder, f"{seed}.log"), 0, None

    def write(self, **line: Any) -> None:
        with self.file.open("a") as file:
            file.write(json.dumps({"time": time.monotonic(), **line}) + "\n")

    def step(self) -> None:
        self.write(step=self.steps)
        self.steps += 1

    def follow(self, method: Callable) -> Callable:
        """Wrap a method that adopts a sync. Looking between steps would miss the first of two syncs in one step."""

        def logged(membership: ElasticMembership, *arguments: Any) -> None:
            method(membership, *arguments)
            outage, (self.average,) = membership._outage, membership.model.latest.values()
            kind = {"alone": outage.syncs} if outage else {"sync": membership.sync_id, "names": membership.names}
            self.write(name=membership.name, x=self.average.flatten().tolist(), **kind)

        return logged

    def validate(self, weight: torch.Tensor) -> None:
        assert torch.equal(weight, self.average), "a validation does not see the last sync's average"


def train_plainly(elastic: Elastic, algorithm: Algorithm, seed: int, log: Log, stop: Path) -> torch.nn.Module:
    """Train in a plain loop until a file says stop."""
    model = torch.nn.Linear(5, 1, bias=False).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM)
    with local_steps(model, optimizer, algorithm, elastic) as steps:
        while not steps.engine.stop:
            inputs, targets = batch(seed, log.steps)
            loss = torch.nn.functional.mse_loss(model(inputs), targets)
            loss.backward()
            log.step()
            optimizer.step()
            optimizer.zero_grad()
            if log.steps % VALIDATE_EVERY == 0:
                with steps.consensus():
                    log.validate(model.weight)
            time.sleep(0.002)
            steps.engine.stop |= stop.exists()
    return model


class Batches(torch.utils.data.IterableDataset):
    def __init__(self, seed: int) -> None:
        self.seed = seed

    def __iter__(self) -> Any:
        return (batch(self.seed, index) for index in count())


class Model(L.LightningModule):
    def __init__(self, log_: Log, stop: Path) -> None:
        super().__init__()
        self.net, self.log_, self.stop = torch.nn.Linear(5, 1, bias=False).double(), log_, stop

    def training_step(self, examples: Any, index: int) -> torch.Tensor:
        return torch.nn.functional.mse_loss(self.net(examples[0]), examples[1])

    def validation_step(self, *_: Any) -> None:
        self.log_.validate(self.net.weight)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=LR, momentum=MOMENTUM)

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        self.log_.step()

    def on_train_batch_end(self, *_: Any) -> None:
        self.trainer.should_stop |= self.stop.exists()


def train_with_trainer(elastic: Elastic, algorithm: Algorithm, seed: int, log: Log, stop: Path) -> torch.nn.Module:
    """Train with a Trainer until a file says stop."""
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    strategy = SlowMoStrategy(algorithm, elastic=elastic)
    options = {"val_check_interval": VALIDATE_EVERY, "num_sanity_val_steps": 0, "enable_checkpointing": False}
    trainer = L.Trainer(accelerator="cpu", strategy=strategy, max_epochs=-1, **options, **quiet)
    model = Model(log, stop)
    trainer.fit(model, torch.utils.data.DataLoader(Batches(seed), batch_size=None), torch.utils.data.DataLoader([0]))
    return model


def train(port: int, preset: str, seed: int, folder: str, way: Callable, grace: float) -> None:
    os.dup2(os.open(f"{folder}/{seed}.said", os.O_CREAT | os.O_WRONLY), sys.stderr.fileno())
    faulthandler.register(signal.SIGUSR2)
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    log = Log(folder, seed)
    ElasticMembership._adopt = log.follow(ElasticMembership._adopt)
    ElasticMembership._join = log.follow(ElasticMembership._join)
    model = way(Elastic(f"127.0.0.1:{port}", 2, grace), ALGORITHMS[preset], seed, log, Path(folder, "stop"))
    log.write(end=next(model.parameters())[0].tolist())


# The reference --------------------------------------------------------------------------------------------------------


def outer_step(preset: str, x0: np.ndarray, mean: np.ndarray, u: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    difference = x0 - mean
    if preset == "slowmo":
        u = 0.4 * u + difference / LR
        return x0 - LR * u, u
    u = 0.5 * u + difference
    if preset == "diloco":
        return x0 - 0.6 * (difference + 0.5 * u), u
    return (x0 - 0.9 * u, u) if preset == "bmuf" else (mean, u)


def gradient(x: np.ndarray, seed: int, index: int) -> np.ndarray:
    inputs, targets = (t.numpy() for t in batch(seed, index))
    return 2 / len(inputs) * (inputs.T @ (inputs @ x[:, None] - targets))[:, 0]


class Member:
    """A worker of the reference, from what it wrote down."""

    def __init__(self, file: Path) -> None:
        lines = [json.loads(line) for line in file.read_text().splitlines() if line.endswith("}")]
        self.seed, self.end = int(file.stem), next((line["end"] for line in lines if "end" in line), None)
        self.steps = [(line["time"], line["step"]) for line in lines if "step" in line]
        self.syncs = [line for line in lines if "sync" in line]
        self.syncs_alone = [line for line in lines if "alone" in line]
        self.own_state: tuple[np.ndarray, np.ndarray] | None = None  # global parameters and slow momentum in an outage
        self.mean, self.steps_since_own_sync = np.zeros(5), 0
        self.name = self.syncs[0]["name"] if self.syncs else file.stem
        self.x, self.momentum, self.steps_since_sync, self.sync_id = np.zeros(5), np.zeros(5), 0, ""

    def go_on(self, until: float) -> None:
        """Take the steps up to a sync. One that was killed in it has done so, too."""
        while self.steps and self.steps[0][0] < until:
            self.momentum = MOMENTUM * self.momentum + gradient(self.x, self.seed, self.steps.pop(0)[1])
            self.x = self.x - LR * self.momentum
            self.steps_since_sync += 1
            self.steps_since_own_sync += 1

    def sync_alone(self, preset: str, line: dict[str, Any], committed: tuple[np.ndarray, np.ndarray]) -> float:
        """Sync alone, without an outer step, and return the error of the average that the worker had."""
        self.go_on(line["time"])
        if self.steps_since_own_sync or not self.own_state:
            self.mean, self.own_state, self.steps_since_own_sync = self.x, (self.x, committed[1]), 0
            self.momentum = np.zeros(5) if preset in ("slowmo", "bmuf") else self.momentum
        return float(np.abs(self.mean - line["x"]).max())


def largest_error(preset: str, members: dict[str, Member]) -> float:
    """Replay the history of the members, and compare the mean of each sync with what the workers had."""
    lines = [line for member in members.values() for line in (*member.syncs, *member.syncs_alone)]
    means = {line["sync"]: np.array(line["x"]) for line in lines if "sync" in line}
    state: dict[str, tuple[np.ndarray, np.ndarray, int]] = {}  # common point, slow momentum and number of each sync
    handed: dict[str, np.ndarray] = {}  # the momentum that a worker gets which loads the state of a sync
    error = 0.0
    for line in sorted(lines, key=lambda line: line["time"]):
        if "alone" in line:
            member = members[line["name"]]
            error = max(error, member.sync_alone(preset, line, state[member.sync_id][:2]))
            continue
        if line["sync"] not in state:
            present = [members[name] for name in line["names"] if name in members]  # others were killed before a step
            for member in present:
                member.go_on(line["time"])
            parent = present[0].sync_id if present else ""
            if not parent:
                x0, u, number = means[line["sync"]], np.zeros(5), 1
            else:
                x0, u, number = state[parent][0], state[parent][1], state[parent][2] + 1
                weights = [member.steps_since_sync for member in present]
                mean = means[parent]  # which is kept if nobody has trained since then
                if len(line["names"]) > 1 and any(member.own_state for member in present):  # a merge
                    mean = np.average([member.x for member in present], axis=0, weights=weights)
                    x0, u = mean, np.zeros(5)
                elif present[0].own_state and not present[0].steps_since_own_sync:
                    mean, (x0, u) = present[0].mean, present[0].own_state
                elif any(weights):
                    mean = np.average([member.x for member in present], axis=0, weights=weights)
                    x0, u = present[0].own_state or (x0, u)
                    x0, u = outer_step(preset, x0, mean, u)
                error = max(error, float(np.abs(mean - means[line["sync"]]).max()))
            state[line["sync"]] = x0, u, number
            for member in present:
                member.momentum = np.zeros(5) if preset in ("slowmo", "bmuf") else member.momentum
                member.x, member.steps_since_sync, member.sync_id = x0, 0, line["sync"]
                member.own_state = None
            handed[line["sync"]] = present[0].momentum if present else np.zeros(5)
        member = members[line["name"]]
        if member.sync_id != line["sync"]:  # it was not there, and has loaded the state
            member.go_on(line["time"])
            x0, _, number = state[line["sync"]]
            late = member.sync_id != "" and state[member.sync_id][2] == number - 1  # it missed this sync alone
            late, member.own_state = late and not member.own_state, None
            member.x = x0 + (member.x - state[member.sync_id][0] if late else 0)
            member.momentum, member.steps_since_sync = handed[line["sync"]], member.steps_since_sync if late else 0
            member.sync_id = line["sync"]
    return error


def last_sync(file: Path) -> float:
    """When a worker was in a sync the last time."""
    text = file.read_text() if file.exists() else ""
    lines = [line for line in text.splitlines() if '"sync"' in line and line.endswith("}")]
    return json.loads(lines[-1])["time"] if lines else 0.0


# Events ---------------------------------------------------------------------------------------------------------------

EVENTS = ("killed", "terminated", "frozen", "joins", "two killed", "oldest killed", "rendezvous killed")


def in_time(process: Any, log: Path, holds: Callable[[Path], Any]) -> bool:
    """Whether something soon holds for a worker's log, or it ends. Time in which it waits for a processor is none."""

    def ready(seconds: float) -> Any:
        process.join(min(seconds, 0.1))
        return not process.is_alive() or holds(log)

    return Patience(LIMIT, [process.pid]).wait(ready)


def play(seed: str, events: int, size: int | None = None, kinds: tuple[str, ...] = EVENTS) -> tuple[list[str], str]:
    """Let some events happen to a training; return hangs, errors and differences, and what happened."""
    draw = random.Random(seed)
    preset, drawn, port = draw.choice(list(ALGORITHMS)), draw.randint(3, 6), free_port()
    size = size or drawn
    grace = GRACE * max(1, size / 6)  # many workers share a processor
    way = draw.choice((train_plainly, train_with_trainer))
    happened, found, frozen = [], [], set()
    with tempfile.TemporaryDirectory() as folder:
        workers: dict[int, Any] = {}

        def join() -> None:
            number = len(workers)
            workers[number] = start(train, port, preset, number, folder, way, grace)

        def send(number: int, sign: signal.Signals) -> None:
            with suppress(ProcessLookupError):  # it has ended, and its exit code says how
                os.kill(workers[number].pid, sign)

        def said(number: int) -> str:
            return Path(folder, f"{number}.said").read_text()

        def await_all(holds: Callable[[Path], Any]) -> None:
            for number, process in workers.items():
                if not in_time(process, Path(folder, f"{number}.log"), holds):
                    send(number, signal.SIGUSR2)  # which lets it say where it stands
                    time.sleep(0.5)
                    found.append(f"hang: worker {number} after {happened}\n{said(number)}")
                    process.kill()
                    process.join()

        def await_sync() -> None:
            now = time.monotonic()
            await_all(lambda log: last_sync(log) > now)

        server = start(serve, port)
        for _ in range(size):
            join()
        await_sync()
        for _ in range(events):
            living = [number for number, process in workers.items() if process.is_alive()]
            if not living:
                server.kill()
                return [f"error: no worker is left; the first one said\n{said(0)}"], f"{preset}: {happened}"
            event = draw.choice(kinds) if len(living) > 3 else draw.choice(("joins", "frozen", "rendezvous killed"))
            happened.append(event)
            if event == "joins":
                join()
            elif event == "rendezvous killed":
                server.kill()
                time.sleep(draw.uniform(0, 1))
                server = start(serve, port)
            elif event == "frozen":
                victim = draw.choice(living)
                frozen.add(victim)
                send(victim, signal.SIGSTOP)
                time.sleep(grace * draw.uniform(0.5, 2.5))
                send(victim, signal.SIGCONT)
            elif event == "killed behind a straggler":
                survivor, straggler, *victims = living
                frozen.add(straggler)
                send(straggler, signal.SIGSTOP)
                missed = time.monotonic() + grace
                in_time(workers[survivor], Path(folder, f"{survivor}.log"), lambda log, t=missed: last_sync(log) > t)
                for victim in victims:
                    send(victim, signal.SIGKILL)
                    workers[victim].join(5)
                send(straggler, signal.SIGCONT)
            else:
                victims = living[:1] if "oldest" in event else draw.sample(living, 2 if "two" in event else 1)
                for victim in victims:
                    send(victim, signal.SIGTERM if event == "terminated" else signal.SIGKILL)
                for victim in victims:
                    workers[victim].join(5)
            time.sleep(draw.uniform(0.1, 1))
        await_sync()  # also of who was away: after the end, it would wait for others
        # A slow machine needs time to learn what is tested below.
        await_all(lambda _: max(file.read_text().count('"sync"') for file in Path(folder).glob("*.log")) >= 15)
        if ends_alone := draw.random() < 0.25:
            happened.append("rendezvous killed for good")
            server.kill()
            await_all(lambda log: '"alone"' in log.read_text().rpartition('"sync"')[2])
        Path(folder, "stop").touch()
        await_all(lambda _: False)
        for number, process in workers.items():
            if process.exitcode not in (0, -signal.SIGKILL, -signal.SIGTERM):
                found.append(f"error: worker {number} ended with {process.exitcode}\n{said(number)}")
        server.kill()
        members = {member.name: member for member in map(Member, Path(folder).glob("*.log"))}
    awake = [[time for time, _ in member.steps] for member in members.values() if member.seed not in frozen]
    gap = max((np.diff(times).max(initial=0) for times in awake), default=0)
    means: dict[str, list[float]] = {}
    for line in (line for member in members.values() for line in member.syncs):
        if means.setdefault(line["sync"], line["x"]) != line["x"]:
            found.append("difference: between workers after a sync")
    ends = [member.end for member in members.values() if member.end]
    expected = [member.syncs_alone[-1]["x"] if ends_alone else ends[0] for member in members.values() if member.end]
    if not ends or ends != expected or np.abs(np.median(ends, axis=0) - 1).max() > 0.1:
        found.append(f"difference: the workers end with {ends}")
    error = largest_error(preset, members)
    if not error < 1e-9:
        found.append(f"difference: {error:.1e} from the reference")
    alone = sum(len(member.syncs_alone) for member in members.values())
    figures = f"{len(means)} syncs, {alone} alone, largest gap {gap:.1f} s, error {error:.0e}"
    return found, f"{way.__name__}, {preset}, {size} workers, {figures}: {', '.join(happened)}"


@pytest.mark.processes
@pytest.mark.parametrize(("seed", "events"), [("1/22", 3), ("1/28", 2)])
def test_the_remaining_workers_follow_the_reference_under_random_faults(seed, events):
    found, happened = play(seed, events)
    assert not found, happened


@pytest.mark.processes
def test_the_last_member_syncs_alone_so_that_a_straggler_can_load_its_state():
    found, happened = play("1/22", 1, kinds=("killed behind a straggler",))
    assert not found, happened


class Pair:
    """One of two processes of a worker: tells the test who trains together, and ends when the test says so."""

    def __init__(self, folder: str, seed: int, part: int) -> None:
        self.folder, self.name, self.members = folder, f"{seed}.{part}", 0

    def ends(self, engine: Any, index: int) -> bool:
        if self.members != len(engine.membership.names):
            self.members = len(engine.membership.names)
            Path(self.folder, f"{self.name}.{self.members}").touch()
        return bool(engine.workers.gather_objects(index > 200 and Path(self.folder, "stop").exists())[0])

    def write(self, weight: torch.Tensor) -> None:
        Path(self.folder, self.name).write_text(str(weight.tolist()))


def train_with_ddp(elastic: Elastic, pair: Pair, seed: int, part: int, store: int) -> None:
    """Train in a plain loop, with DDP between the processes of a worker."""
    torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{store}", rank=part, world_size=2)
    model = torch.nn.Linear(5, 1, bias=False).double()
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=LR)
    with local_steps(ddp, optimizer, SlowMo(sync_every=TAU), elastic) as steps:
        for index in count():
            inputs, targets = batch(2 * seed + part, index)
            torch.nn.functional.mse_loss(ddp(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            if steps.engine.stop:
                break
            steps.engine.stop |= pair.ends(steps.engine, index)
    pair.write(model.weight)


class Shards(L.LightningModule):
    """A model of which each of two processes has a half."""

    def __init__(self, pair: Pair) -> None:
        super().__init__()
        self.net, self.pair = torch.nn.Linear(5, 2, bias=False).double(), pair

    def configure_model(self) -> None:
        fully_shard(self, mesh=self.device_mesh["data_parallel"])

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.net(inputs).mean(1, keepdim=True)

    def training_step(self, examples: Any, index: int) -> torch.Tensor:
        return torch.nn.functional.mse_loss(self(examples[0]), examples[1])

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters(), lr=LR)

    def on_train_batch_end(self, outputs: Any, examples: Any, index: int) -> None:
        if (
            index == TAU // 2 and self.trainer.strategy.engine.runtimes[0].steps_since_sync
        ):  # another worker may call a sync
            with torch.no_grad():
                own = self(examples[0])
                with self.trainer.strategy.consensus():
                    assert not torch.equal(self(examples[0]), own)
                assert torch.equal(self(examples[0]), own)
        self.trainer.should_stop |= self.pair.ends(self.trainer.strategy.engine, index)


def train_with_fsdp(elastic: Elastic, pair: Pair, seed: int, part: int, store: int) -> None:
    """Train with a Trainer, and shards in the processes of a worker."""
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store), "TORCHELASTIC_RUN_ID": "test"}
    place |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "0", "RANK": str(part), "LOCAL_RANK": str(part)}
    os.environ |= place
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    strategy = SlowMoModelParallelStrategy(SlowMo(sync_every=TAU), elastic=elastic)
    trainer = L.Trainer(
        accelerator="cpu", devices=2, strategy=strategy, max_epochs=-1, enable_checkpointing=False, **quiet
    )
    model = Shards(pair)
    trainer.fit(model, torch.utils.data.DataLoader(Batches(2 * seed + part), batch_size=None))
    pair.write(model.net.weight.full_tensor().mean(0, keepdim=True))


def train_in_pairs(way: Callable, port: int, part: int, store: int, folder: str, seed: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    way(Elastic(f"127.0.0.1:{port}", grace=GRACE), Pair(folder, seed, part), seed, part, store)


@pytest.mark.processes
@pytest.mark.parametrize("way", [train_with_ddp, train_with_fsdp])
def test_processes_of_a_worker_join_and_leave_together(way, tmp_path):
    def await_files(*names: str) -> None:
        limit = time.monotonic() + 60 * busy()
        while not all((tmp_path / name).exists() for name in names):
            assert time.monotonic() < limit, f"{names} missing among {sorted(file.name for file in tmp_path.iterdir())}"
            time.sleep(0.05)

    port, *stores = (free_port() for _ in range(3))
    server = _context.Process(target=serve, args=(port,), daemon=True)
    pairs = [
        [
            _context.Process(
                target=train_in_pairs,
                args=(way, port, part, stores[seed], str(tmp_path), seed),
                daemon=True,
            )
            for part in (0, 1)
        ]
        for seed in (0, 1)
    ]
    for process in (server, *pairs[0]):
        process.start()
    await_files("0.0.1", "0.1.1")
    for name in ("0.0.1", "0.1.1"):
        (tmp_path / name).unlink()
    for process in pairs[1]:
        process.start()
    await_files("0.0.2", "0.1.2", "1.0.2", "1.1.2")
    pairs[1][1].kill()
    pairs[1][0].join(30 * busy())
    assert pairs[1][0].exitcode == 1
    await_files("0.0.1", "0.1.1")
    (tmp_path / "stop").touch()
    await_files("0.0", "0.1")
    server.kill()
    ends = [(tmp_path / name).read_text() for name in ("0.0", "0.1")]
    assert ends[0] == ends[1]
    assert np.abs(np.array(json.loads(ends[0])) - 1).max() < 0.1


def count_steps(port: int, is_straggler: bool, counts: Any) -> None:
    """Train for eight syncs, with a pause in each of a straggler's steps, and tell how many steps that were."""
    torch.set_num_threads(1)
    model = torch.nn.Linear(64, 64)
    optimizer, taken = torch.optim.SGD(model.parameters(), lr=0.001), 0
    with local_steps(model, optimizer, SlowMo(), Elastic(f"127.0.0.1:{port}", min_workers=3)) as steps:
        while steps.engine.runtimes[0].syncs < 8 and not steps.engine.stop:
            model(torch.randn(4, 64)).square().mean().backward()
            time.sleep(0.2 * busy() * is_straggler)
            optimizer.step()
            optimizer.zero_grad()
            taken += 1
        counts.put((is_straggler, taken))


@pytest.mark.slow
@pytest.mark.processes
def test_a_straggler_takes_fewer_steps_instead_of_making_the_others_wait():
    port, counts = free_port(), _context.Queue()
    server = start(serve, port)
    workers = [start(count_steps, port, is_straggler, counts) for is_straggler in (False, False, True)]
    (_, fewest), _, (_, of_straggler) = sorted(counts.get(timeout=90 * busy()) for _ in workers)
    for process in workers:
        process.join(30)
    server.kill()
    assert 0 < of_straggler < fewest / 2


def learn(seed: int, number: int, place: int, elastic: bool, results: Any) -> None:
    """Learn digits with lean, as one of three workers, and tell which part of others it gets right."""
    torch.set_num_threads(1)
    workers = Elastic(f"127.0.0.1:{place}", grace=GRACE) if elastic else None
    if not elastic:
        torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{place}", rank=number, world_size=3)
    images, digits = (torch.from_numpy(x) for x in load_digits(return_X_y=True))
    order = torch.randperm(len(digits), generator=torch.Generator().manual_seed(seed))
    images, digits = images.float()[order] / 16, digits[order]
    torch.manual_seed(seed)
    net = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9)
    draw = torch.Generator().manual_seed(1000 * seed + number + os.getpid())
    with local_steps(net, optimizer, "lean", workers) as steps:
        for _ in range(1000):
            some = torch.randint(1200, (16,), generator=draw)
            torch.nn.functional.cross_entropy(net(images[some]), digits[some]).backward()
            time.sleep(0.004)
            optimizer.step()
            optimizer.zero_grad()
            if steps.engine.stop:
                break
    results.put(float((net(images[1200:]).argmax(1) == digits[1200:]).float().mean()))


@pytest.mark.slow
@pytest.mark.processes
def test_lean_learns_as_well_with_elastic_workers():
    """One comes late, and another one is killed and comes back."""
    right: dict[bool, list[float]] = {False: [], True: []}
    for seed, elastic in product(range(5), (False, True)):
        place, results = free_port(), _context.Queue()
        server = start(serve, place) if elastic else None
        workers = [start(learn, seed, number, place, elastic, results) for number in range(2 if elastic else 3)]
        if elastic:
            time.sleep(2)
            workers.append(start(learn, seed, 2, place, elastic, results))
            time.sleep(1)
            workers[1].kill()
            workers[1] = start(learn, seed, 1, place, elastic, results)
        right[elastic].append(results.get(timeout=100 * busy()))
        for process in [*workers, *([server] if server else [])]:
            process.kill() if process is server else process.join(5)
            process.kill()
    means, deviations = ([f(right[elastic]) for elastic in (False, True)] for f in (np.mean, np.std))
    interval = 2.8 * np.sqrt(np.square(deviations).sum() / 4)  # of the difference, from 5 seeds each
    print(f"right with fixed workers {means[0]:.4f}, with others {means[1]:.4f}, interval {interval:.4f}")
    assert means[1] > means[0] - interval - 0.002


def test_every_sample_is_assigned_exactly_once():
    """Workers of two processes train at any speed, and one more joins."""
    draw, seen, epochs = random.Random(0), Counter(), Counter()
    samplers: dict[str, tuple[ElasticSampler, ...]] = {}
    shares: dict[str, list[Any]] = {}
    for period in range(60):
        present = sorted(samplers)
        for name in ("a", "b", "c", "d")[: 3 if period < 20 else 4]:
            if name not in samplers:
                samplers[name] = tuple(ElasticSampler(range(101), seed=5, part=part, parts=2) for part in (0, 1))
                shares[name] = [iter(sampler) for sampler in samplers[name]]
                if present:
                    for sampler, donor in zip(samplers[name], samplers[present[0]], strict=True):
                        sampler.load_state_dict(donor.state_dict())
        handed = {name: samplers[name][0].consumed for name in present}
        for name, pair in samplers.items():
            for sampler in pair:
                sampler.reshard(handed, sorted(samplers), name)
            for _ in range(draw.randint(0, 6)):
                examples = [next(share, None) for share in shares[name]]
                if None in examples:
                    assert examples == [None, None]
                    epochs[name] += 1
                    shares[name] = [iter(sampler) for sampler in pair]
                seen.update(example for example in examples if example is not None)
    assert len(seen) == 101
    assert max(seen.values()) - min(seen.values()) <= 2  # of the present epoch, and of the last one what is left of it
    assert max(epochs.values()) <= max(seen.values())


@pytest.mark.processes
def test_a_step_is_timed_without_the_sync_before_it(monkeypatch):
    """Who takes it for long comes too early when another worker needs a sync."""
    port, asked, steps, ask, now = free_port(), [], [], RendezvousClient.request, time.monotonic
    server = start(serve, port)
    monkeypatch.setattr(RendezvousClient, "sync_due", lambda door, step, left: steps.append(step) or left <= 0)
    monkeypatch.setattr(RendezvousClient, "request", lambda *arguments: asked.append(arguments) or ask(*arguments))
    monkeypatch.setattr(time, "monotonic", lambda: now() + 1000 * len(asked))  # each answer takes so many seconds
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with local_steps(model, optimizer, LocalSGD(2), Elastic(f"127.0.0.1:{port}")):
        for _ in range(3):
            model(torch.ones(1, 2)).sum().backward()
            optimizer.step()
    server.kill()
    assert len(steps) == 3
    assert max(steps) < 1000 < time.monotonic() - now()


@pytest.mark.processes
def test_a_diverged_worker_leaves_with_an_error():
    port = free_port()
    server = _context.Process(target=serve, args=(port,), daemon=True)
    server.start()
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def diverge() -> None:
        with local_steps(model, optimizer, LocalSGD(2), Elastic(f"127.0.0.1:{port}")):
            for factor in (1, 1, 1, float("nan")):
                (model.weight.sum() + factor * model.bias.sum()).backward()  # one parameter stays finite
                optimizer.step()

    with pytest.raises(SyncError, match="parameters of this worker have become NaN"):
        diverge()
    server.kill()


class Scheduled(Regression):
    """Asks for the number of steps, for which Lightning makes the loaders before the fit."""

    def configure_optimizers(self) -> Any:
        assert self.trainer.estimated_stepping_batches
        return super().configure_optimizers()

    def on_train_start(self) -> None:
        self.carried = list(self.trainer.strategy.elastic.state)


@pytest.mark.processes
def test_epochs_end_and_state_is_transferred_if_the_loaders_were_created_early():
    port, own = free_port(), torch.optim.lr_scheduler.LambdaLR(torch.optim.SGD([torch.zeros(1)]), float)
    server = _context.Process(target=serve, args=(port,), daemon=True)
    server.start()
    elastic = Elastic(f"127.0.0.1:{port}", state=[own])
    for _ in range(2):
        strategy = SlowMoStrategy(SlowMo(sync_every=4), elastic=elastic)
        fitting, module = trainer(1, strategy, use_distributed_sampler=True, max_steps=100), Scheduled()
        fitting.fit(module, data(0))
        assert fitting.current_epoch == 2
        assert [type(each) for each in module.carried].count(ElasticSampler) == 1
        assert own in module.carried
        assert elastic.state == [own]
    server.kill()


class Restarted(Regression):
    """Has a number that nobody trains, and says when it has begun."""

    def __init__(self, number: int, begun: str) -> None:
        super().__init__()
        self.register_buffer("number", torch.tensor(number))
        self.begun = begun

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        Path(self.begun).touch()
        time.sleep(0.3 * float(self.number == 1))  # whoever begins anew has fewer steps than the other one
        return super().training_step(batch, index)


def go_on(port: int, folder: Path, number: int, checkpoint: Path | None, steps: int) -> None:
    """Train as a worker that goes on from a checkpoint, or begins anew."""
    strategy = SlowMoStrategy(SlowMo(sync_every=4), elastic=Elastic(f"127.0.0.1:{port}"))
    fitting = trainer(1, strategy, use_distributed_sampler=True, max_steps=steps, max_epochs=-1)
    module = Restarted(number, f"{folder}/{number} has begun")
    fitting.fit(module, data(number), ckpt_path=checkpoint)
    if checkpoint is None:
        fitting.save_checkpoint(folder / f"{number}.ckpt")


@pytest.mark.processes
def test_a_resumed_trainer_provides_its_state_to_a_fresh_one(tmp_path):
    ports = [free_port(), free_port()]
    servers = [start(serve, port) for port in ports]
    start(go_on, ports[0], tmp_path, 7, None, 120).join(100 * busy())
    fresh, limit = start(go_on, ports[1], tmp_path, 1, None, 10**6), time.monotonic() + 100 * busy()
    while not (tmp_path / "1 has begun").exists():
        assert time.monotonic() < limit
        time.sleep(0.05)
    for process in (start(go_on, ports[1], tmp_path, 2, tmp_path / "7.ckpt", 150), fresh):
        process.join(100 * busy())
    for server in servers:
        server.kill()
    assert fresh.exitcode == 0
    state = torch.load(tmp_path / "1.ckpt", weights_only=True)
    assert state["state_dict"]["number"] == 7
    assert 120 < state["global_step"] < 220


def main() -> int:
    """Play events, and print what did not hold."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--only", type=int, help="play this training alone")
    parser.add_argument("--workers", type=int, help="with which a training begins, in place of 3 to 6")
    parser.add_argument("--jobs", type=int, default=1, help="trainings at a time")
    given = parser.parse_args()
    preload("tests.preload")
    numbers = range(-(-given.count // 5)) if given.only is None else [given.only]
    kinds: Counter[str] = Counter()
    with ProcessPoolExecutor(given.jobs) as pool:
        played = pool.map(play, [f"{given.seed}/{number}" for number in numbers], repeat(5), repeat(given.workers))
        for number, (found, happened) in zip(numbers, played, strict=True):
            kinds.update(text.partition(":")[0] for text in found)
            print(f"{number:4} {'FOUND' if found else 'ok':5} {happened}", *found, sep="\n", flush=True)
    counts = f"{kinds['hang']} hangs, {kinds['difference']} differences, {kinds['error']} errors"
    print(f"{5 * len(numbers)} events: {counts}")
    return int(kinds.total() > 0)


if __name__ == "__main__":
    raise SystemExit(main())
