"""Random combinations of an algorithm with what users do during training, and a loop that runs one of them."""

import io
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import NamedTuple

import torch
from torch import nn
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from benchmarks.emulated_gpu.device import CARD, Pretend, tf32
from lightning_slowmo import (
    BMUF,
    DESLOC,
    PRESETS,
    QPRSGD,
    QSGD,
    AllReduce,
    DiLoCo,
    Engine,
    Gossip,
    IsoLoCo,
    Lean,
    LocalSGD,
    NoLoCo,
    PostLocal,
    RandomK,
    SlowMo,
    SparseLoCo,
    SQuARM,
    Stages,
    Threshold,
    TopK,
    Uniform,
    Workers,
    together,
)
from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.communication.layout import local_shard
from tests.engine.interleaved import interleave

STEPS = 26
STAGES = Stages({0: 4, 8: 8, 16: 12})
"""The schedule of ``lean``, scaled down: the number of fragments changes twice."""

ALGORITHMS = {
    "lean": Lean(STAGES),
    "lean, short overlap": Lean(STAGES, overlap=1),
    "lean, long overlap": Lean(STAGES, overlap=5),
    "lean, outer momentum": Lean(STAGES, outer_lr=0.7, outer_momentum=0.5),
    "lean, outer Adam": Lean(STAGES, outer_optimizer=partial(torch.optim.Adam, lr=0.01)),
    "lean, post-local": Lean(PostLocal(9, 4)),
    "lean, one fragment": Lean(3),
    "lean_auto": PRESETS["lean_auto"],
    "slowmo": SlowMo(sync_every=4),
    "slowmo, streamed": SlowMo(sync_every=STAGES, overlap=2, fragments=3),
    "diloco, streamed and compressed": DiLoCo(STAGES, 0.7, 0.5, compressor=Uniform(4), overlap=3, fragments=None),
    "local_sgd, streamed": LocalSGD(6, overlap=1, fragments=3),
    "bmuf": BMUF(4, overlap=4),
    "iso_loco": PRESETS["iso_loco"],
    "iso_loco, uncompressed": IsoLoCo(4),
    "sparse_loco": SparseLoCo(4, compressor=TopK(0.3)),
    "qprsgd": QPRSGD(3, TopK(0.5), "two_shot", error_feedback=True),
    "des_loc": DESLOC(3),
    "noloco": NoLoCo(4),
    "squarm": SQuARM(sync_every=3, compressor=TopK(0.5), trigger=Threshold()),
    "slowmo_osgp": SlowMo(Gossip(overlap=1), sync_every=6),
    "allreduce": AllReduce(),
}

GOSSIP = {name: PRESETS[name] for name in ("sgp", "osgp", "dpsgd")} | {
    "gossip, long overlap": Gossip("ring", overlap=3),
    "choco_sgd": SQuARM(sync_every=1, compressor=TopK(0.5), trigger=Threshold()),
    "sparq_sgd": SQuARM(sync_every=2, compressor=TopK(0.5), trigger=Threshold(2.0)),
    "qprsgd_gossip": QPRSGD(2, transport="gossip"),
    "noloco, short": NoLoCo(2),
    "slowmo_dpsgd": SlowMo(PRESETS["dpsgd"], sync_every=5),
    "slowmo over squarm": SlowMo(SQuARM(sync_every=2, compressor=TopK(0.5), trigger=Threshold()), sync_every=6),
}
"""A sixth of the draws take one of these, on up to five workers."""

NOISY = {
    "lean, stochastic": Lean(STAGES, compressor=QSGD(6, norm="max"), overlap=5),
    "slowmo, random-k": SlowMo(sync_every=4, compressor=RandomK(0.8)),
    "qprsgd, ring": QPRSGD(3),
    "qprsgd, gossip": QPRSGD(3, transport="gossip"),
}
"""In sharded runs, these replace the algorithms that need whole tensors, and the one that depends on timing."""

EVERY_STEP = {"lean, post-local", "slowmo_osgp", "allreduce"}
"""The algorithms that communicate at every step, and so need each change on all workers at once, as DDP does."""

STALLED = {*GOSSIP, "noloco", "squarm", "slowmo_osgp"}
"""The algorithms whose workers can be at different rounds. Their second run has random stalls."""

LAYERS = "table", "first", "second", "constant", "head"
STILL = "constant.weight", "constant.bias", "unused"
"""The parameters whose gradient is always zero, or None."""


class Event(NamedTuple):
    """What happens to a layer after a step, on one rank or by default on all."""

    step: int
    action: str
    layer: str
    rank: int | None = None


@dataclass(frozen=True)
class Draw:
    """One combination."""

    algorithm: str
    workers: int
    adam: bool
    optimizers: int
    batch_norm: bool
    defer_outer_step: bool
    gpu: bool
    default_dtype: torch.dtype
    frozen: tuple[str, ...]
    events: tuple[Event, ...]
    checkpoint: int
    overflows: tuple[tuple[int, int], ...]  # the step and the worker of each float16 overflow


def draw(seed: int) -> Draw:
    """Return the combination of a seed. Half of them are variants of ``lean``."""
    random = Random(seed)
    name = random.choice([name for name in ALGORITHMS if name.startswith("lean") == bool(seed % 2)])
    gossip = Random(f"gossip {seed}")
    name = name if seed % 6 else gossip.choice([*GOSSIP])
    events = []
    for _ in range(random.randint(1, 6)):
        step, layer = random.randrange(STEPS), random.choice(LAYERS)
        action = random.choice(["freeze", "unfreeze", "swap", "assign", "overwrite", "validate"])
        if action == "swap":  # layer-wise training: one layer is frozen as another of equal size is unfrozen
            events += [Event(step, "freeze", "second"), Event(step, "unfreeze", "constant")]
        elif action == "overwrite":
            rank = None if name in EVERY_STEP or random.random() < 0.7 else random.randrange(2)
            events.append(Event(step, action, random.choice(["table", "first", "head"]), rank))
        else:
            events.append(Event(step, action, layer))
    overflows = Random(f"overflows {seed}")
    return Draw(
        algorithm=name,
        workers=random.choice([2, 2, 3]) + (gossip.randrange(3) if name in GOSSIP else 0),
        adam=name == "des_loc" or random.random() < 0.4,
        optimizers=random.choice([1, 1, 2]),
        batch_norm=random.random() < 0.5,
        defer_outer_step=random.random() < 0.5,
        gpu=random.random() < 0.03,
        default_dtype=random.choice([torch.float32, torch.float64, torch.bfloat16]),
        frozen=tuple(layer for layer in LAYERS[:4] if random.random() < (0.6 if layer == "constant" else 0.2)),
        events=tuple(events),
        checkpoint=random.randrange(1, STEPS),
        overflows=tuple((overflows.randrange(STEPS), overflows.randrange(2)) for _ in range(overflows.randrange(3))),
    )


def draw_for_shards(seed: int) -> Draw:
    """Return the combination of a seed for two workers of two processes."""
    case = replace(draw(seed), workers=2, gpu=False, default_dtype=torch.float32, overflows=())
    instead = dict(zip(("lean_auto", "iso_loco", "iso_loco, uncompressed", "squarm"), NOISY, strict=True))
    instead |= dict.fromkeys(("choco_sgd", "sparq_sgd", "slowmo over squarm"), "qprsgd, gossip")
    return replace(case, algorithm=instead.get(case.algorithm, case.algorithm))


def normal(*shape: int, seed: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32)


class Net(nn.Module):
    """A float32 network with an embedding table, layers of equal size, a head of rank one, and an unused parameter."""

    def __init__(self, batch_norm: bool) -> None:
        super().__init__()
        self.table, self.unused = nn.Embedding(7, 4), nn.Parameter(torch.zeros(3, 2))
        self.first, self.second, self.constant = (nn.Linear(4, 4) for _ in range(3))
        self.head, self.norm = nn.Linear(4, 1), nn.BatchNorm1d(4) if batch_norm else nn.Identity()
        self.float()
        for seed, p in enumerate(self.parameters()):
            p.data.copy_(normal(*p.shape, seed=seed) / 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x.softmax(1) @ self.table.weight)
        x = self.norm(x).tanh()
        return self.head(self.second(x).tanh() + 0 * self.constant(x))


PLACEMENTS = {"second.weight": Shard(1), "first.weight": Replicate(), "first.bias": Replicate()}
"""How a sharded run distributes some parameters. The others are sharded by rows: the table and the head unevenly."""


def distribute(model: nn.Module, mesh) -> None:
    for name, p in [*model.named_parameters()]:
        x = distribute_tensor(p.detach(), mesh, [PLACEMENTS.get(name, Shard(0))], src_data_rank=None)
        layer, _, attribute = name.rpartition(".")
        setattr(model.get_submodule(layer), attribute, nn.Parameter(x))


def forward_on_shards(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return torch.func.functional_call(model, {name: p.full_tensor() for name, p in model.named_parameters()}, x)


class Files(dict):
    """A CheckpointIO that keeps files in memory."""

    def save_checkpoint(self, content, path):
        torch.save(content, file := io.BytesIO())
        self[path] = file.getvalue()

    def load_checkpoint(self, path, **_):
        return torch.load(io.BytesIO(self[path]), weights_only=True)


@dataclass
class History:
    """One worker's tensors by step, as bytes or on the CPU.

    Attributes:
        parameters: the parameters before the step's forward pass, when the outer steps that were due are applied.
        replicated: the state that the algorithm declares replicated, at the same moment.
        synced: the names of the parameters that take part in the syncs, at the same moment.
        final: the model's state after training.
    """

    parameters: dict[int, dict[str, torch.Tensor]] = field(default_factory=dict)
    replicated: dict[int, dict[tuple[str, str], bytes]] = field(default_factory=dict)
    synced: dict[int, set[str]] = field(default_factory=dict)
    final: dict[str, torch.Tensor] = field(default_factory=dict)


def on_cpu(tensors):
    return {name: local_shard(t).detach().to("cpu", copy=True) for name, t in dict(tensors).items()}


def replicated_state(engine: Engine, model: nn.Module) -> dict[tuple[str, str], bytes]:
    found = {}
    for runtime in engine.replica.all_runtimes():
        for name, p in model.named_parameters():
            entries = {key: value for key, value in runtime.state.get(p, {}).items() if key in runtime.replicated_keys}
            for key, value in (entries.pop("outer", {}) | entries).items():
                found[name, key] = value.cpu().numpy().tobytes() if isinstance(value, torch.Tensor) else value
    return found


def happen(event: Event, model: nn.Module, engine: Engine) -> None:
    """Apply an event on this worker."""
    layer = getattr(model, event.layer)
    if event.action in ("freeze", "unfreeze"):
        layer.requires_grad_(event.action == "unfreeze")
    elif event.action == "assign":
        for p in model.parameters():
            p.data = p.data.clone()
    elif event.action == "overwrite" and event.rank in (None, engine.workers.rank):
        weight = local_shard(layer.weight).data
        weight.copy_(3 * normal(*weight.shape, seed=event.step))
    elif event.action == "validate":
        with engine.consensus():
            pass


def train(workers: Workers, case: Draw, files: Files, resume: bool, mesh=None) -> History:
    """Train one worker or its shard in a mesh, and save a checkpoint on the way; or resume from that checkpoint."""
    device, history, start = CARD if case.gpu else "cpu", History(), case.checkpoint if resume else 0
    model = Net(case.batch_norm).to(device)
    forward, rank = model, workers.rank
    if mesh:
        distribute(model, mesh)
        forward, rank = partial(forward_on_shards, model), "shard"  # each process has its own files
    parameters = [*model.parameters()]
    make = partial(torch.optim.Adam, lr=0.01) if case.adam else partial(torch.optim.SGD, lr=0.02, momentum=0.9)
    optimizers = [make(own) for own in ([parameters] if case.optimizers == 1 else [parameters[:4], parameters[4:]])]
    for layer in case.frozen:
        getattr(model, layer).requires_grad_(False)
    algorithm = (ALGORITHMS | GOSSIP | NOISY)[case.algorithm]
    engine = Engine(algorithm, optimizers, workers, model, defer_outer_step=case.defer_outer_step, shard_syncs=True)
    if resume:
        checkpoint = files.load_checkpoint("main")
        for name, t in model.state_dict().items():
            local_shard(t).copy_(checkpoint["model"][name])
        for optimizer, state in zip(optimizers, checkpoint["optimizers"], strict=True):
            optimizer.load_state_dict(state)
        checkpoints.load(engine, checkpoint, rank, "memory://", files, optimizers)
        for p, trained in zip(parameters, checkpoint["trained"], strict=True):
            p.requires_grad_(trained)
    for step in range(start, STEPS):
        if step == case.checkpoint and not resume:
            with engine.consensus():
                checkpoint = {"model": on_cpu(model.state_dict()), "trained": [p.requires_grad for p in parameters]}
                checkpoint["optimizers"] = [optimizer.state_dict() for optimizer in optimizers]
                checkpoints.save(engine, checkpoint, "memory://", rank, files, lambda: None)
                files.save_checkpoint(checkpoint, "elsewhere" if workers.rank and not mesh else "main")
        engine.before_batch()
        history.parameters[step] = on_cpu(model.named_parameters())
        synced = set(engine.replica.parameters())
        history.synced[step] = {name for name, p in model.named_parameters() if p in synced}
        if not resume and case.checkpoint < STEPS:  # only the first run's is compared
            history.replicated[step] = replicated_state(engine, model)
        x = normal(6, 7, seed=100 * step + workers.rank).to(device)
        model.zero_grad()
        scaler = torch.amp.GradScaler("cpu", init_scale=1.0, enabled=step in dict(case.overflows))
        if (loss := (forward(x) - x[:, :1]).square().mean()).requires_grad:
            scaler.scale(loss.half().float() * 2**17 if (step, workers.rank) in case.overflows else loss).backward()
        for index, optimizer in enumerate(optimizers):
            engine.after_backward(index=index)
            if any(p.grad is not None for p in optimizer.param_groups[0]["params"]):  # the scaler needs a gradient
                scaler.step(optimizer)
            engine.after_step(index)
        for event in case.events:
            if event.step == step:
                happen(event, model, engine)
    engine.finish()
    history.final = on_cpu(model.state_dict())
    return history


def run(case: Draw, files: Files, resume: bool = False, stalls: int | None = None) -> list[History]:
    """Train all workers of a combination: in lockstep, or with the random stalls of a seed."""
    with ExitStack() as stack:
        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(case.default_dtype)
        for context in (Pretend(), tf32()) if case.gpu else ():
            stack.enter_context(context)
        work = partial(train, case=case, files=files, resume=resume)
        if stalls is None:
            return together(Workers.simulated(case.workers), work)
        return interleave(case.workers, work, stalls)


SETTLED = 8
"""Steps after which a sync has dealt with a change in all of these schedules."""


def disagreements(case, histories):
    """Yield the replicated state that is not bit-identical on all workers.

    A tensor that was just overwritten is exempt: some workers may not know of that before the next syncs.
    """
    overwrites = [event for event in case.events if event.action == "overwrite"]
    for step in range(STEPS):
        exempt = {f"{event.layer}.weight" for event in overwrites if 0 < step - event.step <= SETTLED}
        states = [history.replicated[step] for history in histories]
        for name, key in sorted(set().union(*states)):
            if name not in exempt and len({state.get((name, key)) for state in states}) > 1:
                yield f"workers disagree: {key} of {name} before step {step}"
    for name, value in histories[0].final.items():
        if not all(torch.equal(value, history.final[name]) and value.isfinite().all() for history in histories):
            yield f"workers disagree: the final {name}"


def differences(what, histories, others):
    """Yield the tensors in which two runs are not bit-identical."""
    for history, other in zip(histories, others, strict=True):
        for step, tensors in [*other.parameters.items(), ("end", other.final)]:
            expected = history.parameters.get(step, history.final)
            yield from (f"{what} differs: {n} at {step}" for n in tensors if not torch.equal(tensors[n], expected[n]))
