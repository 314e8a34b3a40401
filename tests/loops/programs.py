"""Draws an ordinary training program from a seed, and runs it on one rank. It uses only the interface of 0.11."""

from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from random import Random

import lightning as L
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

import lightning_slowmo as ls
from tests.loops.schedulers import GIVEN_A_METRIC, KINDS

EPOCHS, BATCHES, FEATURES = 2, 8, 3
SAVE_EVERY = 4
TIMEOUT = timedelta(minutes=10)

FIRST_WITH_FEATURES = 300
"""From this seed on, a draw combines the Trainer's own features with steps that differ between the ranks."""

ALGORITHMS = {
    "slowmo": lambda period: ls.SlowMo(sync_every=period),
    "local_sgd": ls.LocalSGD,
    "lean": lambda _: ls.Lean(ls.Stages({0: 4})),
    "sgp": lambda _: ls.Gossip(),
    "slowmo_sgp": lambda period: ls.SlowMo(ls.Gossip(), period),
}
SHARED_SCHEDULES = "every batch", "accumulation", "turns", "random"
OWN_SCHEDULES = "offset by rank", "token budget"


@dataclass(frozen=True)
class Program:
    """A training program.

    Attributes:
        loop: "manual" optimization or an own "optimizer_step" under the Trainer, "fabric", or a "plain" loop.
        schedule: in which batches each optimizer steps.
        skips: the batches, counted over all epochs, in which a step is skipped.
        skipping: the ranks that skip.
        omits: what they leave out: the first optimizer's "step", "the rest" of the batch, or "the passes" too.
        collective: the kind of the program's own collective, or None.
        place: whether that comes "before" the backward passes or "after" the steps.
        when: in which batches it runs.
        saves: when checkpoints are saved: by "step", by "epoch", or by step and "monitored" by the validation loss.
        resumes: whether a second run starts from the first epoch's checkpoint.
        validates_every: the batches between two validations; None for whole epochs.
        own_call: what the module calls after every third "batch" or "step": the Trainer's "save" or its "log_dir".
        has_last_step: whether the schedulers raise an error when they are stepped beyond ``max_steps``.
        patience: the validations after which the fit stops early, or None.
        lengths: the batches of each rank's stream in an epoch; empty for a loader with a length.
        simulated: the number of simulated workers; 0 for processes.
        scheduler: the kind of the schedulers, unless they have a last step. Any but the first is copied in each batch.
    """

    seed: int
    ranks: int
    loop: str
    algorithm: str
    period: int
    optimizers: int
    schedule: str
    skips: tuple[int, ...]
    skipping: tuple[int, ...]
    omits: str
    collective: str | None
    place: str
    when: str
    max_steps: int
    saves: tuple[str, ...]
    resumes: bool
    validates: bool
    has_scheduler: bool
    validates_every: int | None = None
    own_call: tuple[str, ...] = ()
    has_last_step: bool = False
    patience: int | None = None
    lengths: tuple[int, ...] = ()
    simulated: int = 0
    scheduler: str = "lambda"

    @classmethod
    def drawn(cls, seed):
        return cls._drawn_loop(seed) if seed < FIRST_WITH_FEATURES else cls._drawn_with_features(seed)

    @classmethod
    def _drawn_with_features(cls, seed):
        random = Random(f"features {seed}")
        pick = random.choice
        workers, is_simulated = pick([2, 2, 2, 3]), pick([False] * 9 + [True])
        loop = pick(["manual"] * 7 + ["optimizer_step"])
        is_manual, is_stream = loop == "manual", not is_simulated and pick([False] * 5 + [True])
        optimizers = pick([1, 1, 1, 2, 2, 3]) if is_manual else 1
        skipping = pick([(), tuple(range(workers)), *[(random.randrange(workers),)] * (2 if is_stream else 8)])
        max_steps = pick([-1, 8 * optimizers, 12 * optimizers, random.randint(5, 16) * optimizers])
        validates = pick([False, True, True])
        saves = pick([(), ("epoch",), ("step",), ("step",), ("step", "epoch"), *[("monitored",)] * 2 * validates])
        collectives = [None] if is_simulated or is_stream else [None] * 5 + ["blocking", "logged", "async"]
        has_scheduler = is_manual and not is_simulated and pick([False, True])
        patience = pick([None] * 4 + [1, 3]) if validates else None
        calls = [("save", "batch"), ("save", "step"), ("log_dir", "step")]
        program = replace(
            cls._drawn_loop(seed),
            ranks=1 if is_simulated else workers,
            loop=loop,
            optimizers=optimizers,
            schedule=pick(["every batch"] * 5 + ["accumulation"]) if is_manual else "every batch",
            skips=tuple(sorted(random.sample(range(12), pick([1, 1, 2, 3])))) if skipping else (),
            skipping=skipping,
            omits="step",
            collective=pick(collectives),
            place=pick(["before", "after"]) if is_manual else "before",
            when=pick(["every batch", "every fifth batch", "last batch"]),
            max_steps=max_steps,
            saves=saves,
            validates=validates,
            has_scheduler=has_scheduler,
            validates_every=pick([None, 2, 4, 4]) if validates else None,
            own_call=pick([()] * 9 + calls) if not is_stream else (),
            has_last_step=has_scheduler and max_steps > 0 and optimizers == 1,
            patience=patience,
            lengths=tuple(random.randint(BATCHES - 3, BATCHES) for _ in range(workers)) if is_stream else (),
            simulated=workers * is_simulated,
        )
        ends_early = patience or max_steps > 0
        return replace(program, resumes="epoch" in saves and not (is_stream or ends_early or program.validates_every))

    @classmethod
    def _drawn_loop(cls, seed):
        random = Random(seed)
        pick = random.choice
        ranks, loop = pick([2] * 7 + [3]), pick(["manual"] * 5 + ["optimizer_step", "fabric", "fabric", "plain"])
        is_manual, has_trainer = loop == "manual", loop in ("manual", "optimizer_step")
        optimizers = 1 if loop == "optimizer_step" else pick([1, 1, 1, 2, 2, 3])
        schedule = pick(["every batch", "every batch", *SHARED_SCHEDULES, *OWN_SCHEDULES])
        skipping = pick([(), (), tuple(range(ranks)), *[(random.randrange(ranks),)] * 3])
        skips = sorted(random.sample([BATCHES - 1, BATCHES, *range(EPOCHS * BATCHES)], pick([1, 1, 2, 3])))
        saves = pick([(), ("epoch",), ("epoch",), ("step",), ("step", "epoch")]) if loop != "plain" else ()
        max_steps = pick([-1, -1, random.randint(4, 12) * optimizers]) if has_trainer else -1
        return cls(
            seed,
            ranks,
            loop,
            algorithm=pick(["slowmo", "slowmo", "lean", *ALGORITHMS]),
            period=random.randint(2, 5),
            optimizers=optimizers,
            schedule="every batch" if loop == "optimizer_step" else schedule,
            skips=tuple(skips) if skipping else (),
            skipping=skipping,
            omits="step" if loop == "optimizer_step" else pick(["step"] * 4 + ["the rest", "the passes"]),
            collective=pick(
                [None, None, None, "blocking", "blocking", "logged", "logged", "async", "late", "compiled"]
            ),
            place="before" if loop == "optimizer_step" else pick(["before", "after", "after"]),
            when=pick(["every batch"] * 3 + ["every fifth batch", "last batch"] + ["every fourth step"] * is_manual),
            max_steps=max_steps,
            saves=saves if has_trainer else saves[-1:] if "epoch" in saves else (),
            resumes="epoch" in saves and max_steps < 0 and pick([False, True]),
            validates=has_trainer and pick([False, False, True]),
            has_scheduler=is_manual and pick([False, False, True]),
        )

    @property
    def skips_alone(self):
        return 0 < len(self.skipping) < (self.simulated or self.ranks)

    @property
    def steps_together(self):
        """Whether all ranks take their steps in the same batches."""
        return not self.skips_alone and self.schedule in SHARED_SCHEDULES and len(set(self.lengths)) < 2

    @property
    def may_miss_a_collective(self):
        """Whether the limits apply: the ranks' steps differ, and no meeting can precede a collective on all of them."""
        if self.steps_together or not self.collective:
            return False
        returns_before_it = self.skips_alone and self.omits != "step"
        return self.collective == "compiled" or self.when == "every fourth step" or returns_before_it

    @property
    def suits_ddp(self):
        """Whether all ranks step together, and every pass reaches all parameters that the optimizers train."""
        return self.steps_together and self.loop != "plain" and not self.simulated

    def is_due(self, rank, batch, optimizer):
        """Return whether the schedule has a step of an optimizer in a batch."""
        if self.schedule == "token budget":
            lengths = Random(f"{self.seed} {rank}")
            tokens = [lengths.randint(10, 100) for _ in range(batch + 1)]
            return sum(tokens) // 90 > sum(tokens[:-1]) // 90
        return {
            "every batch": True,
            "accumulation": batch % 2 == 1,
            "turns": batch % self.optimizers == optimizer,
            "random": Random(f"{self.seed} {batch} {optimizer}").random() < 0.6,
            "offset by rank": (batch + rank) % 2 == 0,
        }[self.schedule]

    def has_collective(self, batch, global_step):
        return {
            "every batch": True,
            "every fifth batch": batch % 5 == 4,
            "last batch": batch % BATCHES == BATCHES - 1,
            "every fourth step": global_step % 4 == 0,
        }[self.when]


def numbers(seed, *shape):
    random = Random(seed)
    return torch.tensor([random.gauss(0, 1) for _ in range(torch.Size(shape).numel())], dtype=torch.float64).view(shape)


def make_network():
    network = torch.nn.Sequential(*(torch.nn.Linear(FEATURES, FEATURES, dtype=torch.float64) for _ in range(3)))
    for index, p in enumerate(network.parameters()):
        p.data = numbers(index, *p.shape) / 2
    return network


def make_optimizers(network, count):
    parts = [network[index::count] for index in range(count)]
    return [torch.optim.SGD(part.parameters(), 0.05, momentum=0.5) for part in parts]


def all_reduced(x):
    x = x + 1
    dist.all_reduce(x)
    return x


class Batches:
    """Runs a program's batches on one rank, and counts its calls of ``optimizer.step()``."""

    def __init__(self, program, rank, on_batch):
        self.program, self.rank, self.on_batch = program, rank, on_batch
        self.taken, self.in_flight = [0] * program.optimizers, None
        self.compiled = torch.compile(all_reduced, backend="eager") if program.collective == "compiled" else None

    def skips(self, batch):
        return batch in self.program.skips and self.rank in self.program.skipping

    def loss(self, model, batch):
        self.on_batch()
        x = numbers(f"{self.rank} {batch}", 4, FEATURES)
        return (model(x) - x.sin()).square().mean()

    def run(self, batch, model, optimizers, backward, log, global_step=int, schedulers=()):
        program, omits = self.program, self.program.omits if self.skips(batch) else None
        loss = None if omits == "the passes" else self.loss(model, batch)
        self.communicate("before", batch, global_step(), log)
        if loss is not None:
            backward(loss)
        for index, optimizer in enumerate(optimizers):
            if omits and (index == 0 or omits != "step"):
                optimizer.zero_grad()
            elif program.is_due(self.rank, batch, index):
                optimizer.step()
                optimizer.zero_grad()
                self.taken[index] += 1
                if schedulers:
                    metrics = [1.0] if program.scheduler in GIVEN_A_METRIC else []
                    schedulers[index].step(*metrics)
        if omits != "the rest":
            self.communicate("after", batch, global_step(), log)

    def communicate(self, place, batch, global_step, log):
        kind, x = self.program.collective, torch.ones(())
        if kind is None or place != self.program.place or not self.program.has_collective(batch, global_step):
            return
        if kind == "blocking":
            dist.all_reduce(x)
        elif kind == "logged":
            log(x)
        elif kind == "compiled":
            self.compiled(x)
        else:  # a "late" one is awaited when the next is launched
            self.wait()
            self.in_flight = dist.all_reduce(x, async_op=True)
            if kind == "async":
                self.wait()

    def wait(self):
        work, self.in_flight = self.in_flight, None
        if work:
            work.wait()


class Module(L.LightningModule):
    def __init__(self, batches):
        super().__init__()
        self.network, self.batches = make_network(), batches
        self.updates = 0  # the steps that have reached the optimizers

    def configure_optimizers(self):
        program = self.batches.program
        optimizers = make_optimizers(self.network, program.optimizers)
        for optimizer in optimizers:
            optimizer.register_step_post_hook(self.count_update)
        if program.has_last_step:
            return optimizers, [torch.optim.lr_scheduler.OneCycleLR(optimizers[0], 0.05, program.max_steps)]
        scheduled = optimizers if program.has_scheduler else []
        return optimizers, [KINDS[program.scheduler](each) for each in scheduled]

    def count_update(self, *_):
        self.updates += 1

    def select_worker(self):
        if self.batches.program.simulated:
            self.batches.rank = self.trainer.strategy.own_rank

    def on_train_batch_end(self, outputs, batch, index):
        if self.batches.program.scheduler != "lambda":
            deepcopy(self.lr_schedulers())
        call, counter = self.batches.program.own_call or (None, "batch")
        if (self.global_step if counter == "step" else index + 1) % 3:
            return
        if call == "save":
            self.trainer.save_checkpoint(Path(self.trainer.default_root_dir, f"own={self.global_step}.ckpt"))
        elif call == "log_dir":
            assert self.trainer.log_dir == self.trainer.default_root_dir

    def log_mean(self, x):
        self.log("x", x, sync_dist=True)

    def validation_step(self, *_):
        self.log("validation", self.batches.loss(self.network, -1), sync_dist=True, batch_size=1)
        self.log("constant", 1.0, batch_size=1)

    def on_train_end(self):
        self.batches.wait()


class Manual(Module):
    automatic_optimization = False

    def training_step(self, _, index):
        self.select_worker()
        optimizers, configs = self.optimizers(), self.trainer.lr_scheduler_configs
        self.batches.run(
            self.current_epoch * BATCHES + index,
            self.network,
            optimizers if isinstance(optimizers, list) else [optimizers],
            self.manual_backward,
            self.log_mean,
            lambda: self.global_step,
            [config.scheduler for config in configs],
        )


class OwnStep(Module):
    def training_step(self, _, index):
        self.select_worker()
        loss = self.batches.loss(self.network, batch := self.current_epoch * BATCHES + index)
        self.batches.communicate("before", batch, self.global_step, self.log_mean)
        return loss

    def optimizer_step(self, epoch, index, optimizer, closure):
        self.select_worker()
        if self.batches.skips(epoch * BATCHES + index):
            closure()
        else:
            optimizer.step(closure)
            self.batches.taken[0] += 1


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, length):
        self.length = length

    def __iter__(self):
        return iter([0] * self.length)


def strategy_for(program, algorithm):
    if program.simulated:
        return ls.SimulatedStrategy(algorithm, program.simulated)
    return ls.SlowMoStrategy(algorithm, timeout=TIMEOUT) if algorithm else "ddp"


def loader_for(program, rank):
    if program.simulated:
        return torch.utils.data.DataLoader([0] * BATCHES * program.simulated)
    return torch.utils.data.DataLoader(Stream(program.lengths[rank])) if program.lengths else [0] * BATCHES


def with_trainer(program, batches, algorithm, folder, resume):
    by_step = {"every_n_train_steps": SAVE_EVERY, "save_top_k": -1}
    savers = {
        "step": partial(ModelCheckpoint, folder, "{step}", **by_step),
        "monitored": partial(ModelCheckpoint, folder, "{step}", monitor="validation", **by_step),
        "epoch": partial(ModelCheckpoint, folder, "{epoch}", save_top_k=-1),
    }
    stoppers = [EarlyStopping("constant", patience=program.patience, strict=False)] if program.patience else []
    trainer = L.Trainer(
        accelerator="cpu",
        devices=program.ranks,
        strategy=strategy_for(program, algorithm),
        default_root_dir=folder,
        precision="64-true",
        max_epochs=EPOCHS,
        max_steps=program.max_steps,
        limit_val_batches=int(program.validates),
        val_check_interval=program.validates_every,
        callbacks=[*stoppers, *(savers[kind]() for kind in program.saves)],
        enable_checkpointing=bool(program.saves),
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "num_sanity_val_steps"), False),
    )
    module = (Manual if program.loop == "manual" else OwnStep)(batches)
    first_epoch = folder / "epoch=0.ckpt"
    trainer.fit(module, loader_for(program, batches.rank), [0], ckpt_path=first_epoch if resume else None)
    return module.network, {
        "global_step": trainer.global_step,
        "updates": module.updates,
        "schedulers": [getattr(config.scheduler, "last_epoch", None) for config in trainer.lr_scheduler_configs],
        "checkpoints": " ".join(sorted(file.stem for file in folder.glob("*.ckpt"))) if trainer.is_global_zero else "",
    }


def with_fabric(program, batches, algorithm, folder, resume):
    strategy = ls.SlowMoFabricStrategy(algorithm, timeout=TIMEOUT) if algorithm else "ddp"
    fabric = L.Fabric(accelerator="cpu", devices=program.ranks, strategy=strategy, precision="64-true")
    fabric.launch()
    model, *optimizers = fabric.setup(network := make_network(), *make_optimizers(network, program.optimizers))
    state = {"model": model} | {f"optimizer {index}": each for index, each in enumerate(optimizers)}
    if resume:
        fabric.load(folder / "0.ckpt", state)
    for batch in range(resume * BATCHES, EPOCHS * BATCHES):
        batches.run(batch, model, optimizers, fabric.backward, fabric.all_reduce)
        if program.saves and batch % BATCHES == BATCHES - 1:
            fabric.save(folder / f"{batch // BATCHES}.ckpt", state)
    batches.wait()
    if algorithm:
        fabric.strategy.finish()
    return network, {"global_step": None}


def with_plain_loop(program, batches, algorithm, folder, resume):
    dist.init_process_group("gloo", timeout=TIMEOUT)
    optimizers = make_optimizers(network := make_network(), program.optimizers)
    with ls.local_steps(network, optimizers, algorithm):
        for batch in range(EPOCHS * BATCHES):
            gather = partial(dist.all_gather_object, [None] * program.ranks)
            batches.run(batch, network, optimizers, torch.Tensor.backward, gather)
        batches.wait()
    return network, {"global_step": None}


def run_on_rank(program, rank, folder, on_batch, with_ddp=False):
    """Return a rank's steps, a projection of its weights, that of a resume, and what the Trainer has counted."""
    loop = {"fabric": with_fabric, "plain": with_plain_loop}.get(program.loop, with_trainer)
    algorithm = None if with_ddp else ALGORITHMS[program.algorithm](program.period)
    found = {}
    for resume in (False, True)[: 1 + program.resumes]:
        batches = Batches(program, rank, on_batch)
        network, counted = loop(program, batches, algorithm, Path(folder), resume)
        weights = torch.cat([p.detach().flatten() for p in network.parameters()])
        projection = float(weights @ numbers("projection", len(weights)))
        found |= {"resumed": projection} if resume else {"steps": batches.taken, "weights": projection} | counted
    return found
