"""Random LightningModules and Trainer settings for the comparison with DDP.

A draw is a dictionary of features. Each feature is optional, so a failing draw shrinks by removing them one at a time.
"""

import random
from copy import deepcopy
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn
from torch.jit._script import script
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, IterableDataset

from tests.strategies.models import traces

Draw = dict[str, Any]

WIDTH = 4
DTYPES = ("float64", "float32", "bfloat16", "int64", "int32", "int8", "uint8", "bool")
HOOKS = ("on_train_batch_start", "on_after_backward", "on_train_batch_end", "on_train_epoch_end")
MOMENTS = (*HOOKS, "training_step")

BUFFER_UPDATES = (
    "never",
    "initialized by rank",
    "on rank 0 at the first batch",
    "from the batch",
    "from the batch, by assignment",
    "from the batch, after backward",
    "from the weights, after the step",
)

MASK = torch.ones(WIDTH, WIDTH).tril()

IGNORED_PARAMETERS = ("sides.0.weight", "sides.1.bias")

CONFLICTS = (
    ("own optimizer", "accumulation"),  # Lightning refuses accumulation with manual optimization
    ("own optimizer", "schedule"),
    ("own optimizer", "second optimizer"),
    ("own optimizer", "new optimizers"),
    ("own optimizer", "outside"),
    ("second optimizer", "accumulation"),
    ("second optimizer", "schedule"),
    ("second optimizer", "new optimizers"),
    ("new optimizers", "schedule"),
    ("outside", "resume"),  # no state_dict has them
    ("ignore lists", "resume"),  # DDP loads rank 0's
    ("swap", "resume"),  # the real weights would be missing from the checkpoint
    ("infinite", "momentum"),  # its weight decay makes NaN, also with DDP
    ("unused", "momentum"),  # see INTENDED_DIFFERENCES
    ("adapters", "momentum"),  # likewise
    ("local buffers", "resume"),  # likewise
    ("pickled", "torchscript"),  # torch cannot pickle it
)


def draw(seed: int) -> Draw:
    """Return the features for a seed; each is present with a probability of 0.3."""
    rng = random.Random(seed)

    def buffer() -> tuple[str, bool, str]:
        return rng.choice(DTYPES), rng.random() < 0.5, rng.choice(BUFFER_UPDATES)

    def edit(*moments: str) -> tuple[str, str]:
        moment = rng.choice(moments)
        return moment, rng.choice(("module", "callback")) if moment in HOOKS else "module"

    features = {
        "buffer": buffer(),
        "second buffer": buffer(),
        "ignored buffer": True,
        "batch norm": True,
        "clamp": edit(*MOMENTS),
        "normalize": edit(*MOMENTS),
        "reinitialize": (*edit(*MOMENTS), rng.randrange(3)),
        "swap": edit("on_train_batch_start", "training_step", "on_train_batch_end"),
        "unused": rng.choice(("on all ranks", "on rank 1")),
        "tied": True,
        "frozen": True,
        "infinite": True,
        "torchscript": True,
        "own optimizer": rng.choice(("for the head", "for everything")),
        "momentum": True,
        "schedule": True,
        "uneven": rng.randrange(2),
        "stream": True,
        "second optimizer": rng.choice(("returned", "created later")),
        "new optimizers": True,
        "ignore lists": True,
        "outside": rng.choice(("equal", "differing")),
        "accumulation": 2,
        "validation": True,
        "resume": True,
        "moving average": edit(*MOMENTS),
        "routing bias": edit(*MOMENTS),
        "max_norm": True,
        "local buffers": True,
        "pickled": True,
        "logger": rng.randint(1, 3),
        "kept copy": (rng.choice(("module", "dictionary")), rng.choice(("on rank 0", "on all ranks"))),
        "codebook": rng.choice(("frozen", "unused", "in no optimizer")),
        "adapters": rng.choice(("by step", "by rank", "by step and rank")),
    }
    chosen = {name: value for name, value in features.items() if rng.random() < 0.3}
    for pair in CONFLICTS:
        if chosen.keys() >= set(pair):
            del chosen[rng.choice(pair)]
    if chosen.keys() & {"own optimizer", "second optimizer"}:  # see INTENDED_DIFFERENCES
        chosen = {
            k: v for k, v in chosen.items() if not (k in ("buffer", "second buffer") and "from the batch" in v[2])
        }
    if chosen.keys() >= {"stream", "uneven"} and chosen.keys() & {"buffer", "second buffer", "batch norm"}:
        chosen["uneven"] = 1  # see INTENDED_DIFFERENCES
    constraints = {
        "mask": edit("on_train_batch_end", "on_train_epoch_end"),
        "bounds": edit("on_train_batch_end", "on_train_epoch_end"),
        "freezing": edit("on_train_batch_start", "on_train_batch_end", "on_train_epoch_end"),
        "vanishing rate": rng.choice((1e-40, 1e-310)),
    }
    if chosen.keys() & {"schedule", "own optimizer", "second optimizer", "new optimizers"}:
        del constraints["vanishing rate"]
    return chosen | {name: value for name, value in constraints.items() if rng.random() < 0.3}


def moving_average(average: Tensor, current: Tensor, _: Any) -> Tensor:
    return average.lerp(current, 0.2)


class Stream(IterableDataset):
    def __init__(self, batches: Tensor) -> None:
        self.batches, self.passes = batches, 0

    def __iter__(self) -> Any:
        self.passes += 1
        return iter(self.batches)


class Model(L.LightningModule):
    """A small float64 network with the features of a draw.

    Args:
        features: the draw.
        rank: rank of this process.
        steps: optimizer steps per epoch.
        for_ddp: whether to do by hand what DDP does not: pad the batches of the rank that "uneven" names, and list the
            submodules' ignored tensors in the outermost one.
        idle_from: the step from which gradients are zero and buffers constant; None for never.
    """

    def __init__(self, features: Draw, rank: int, steps: int, for_ddp: bool, idle_from: int | None = None) -> None:
        super().__init__()
        self.features, self.rank, self.steps, self.idle_from = features, rank, steps, idle_from
        self.accumulation = features.get("accumulation", 1)
        self.batches = self.accumulation * steps
        own = max(1, self.batches * 2 // 3) if features.get("uneven") == rank else self.batches
        self.for_ddp, self.padded_from = for_ddp, own if "stream" in features else self.batches
        self.order = [min(index, self.padded_from - 1) % own for index in range(self.batches if for_ddp else own)]
        self.index, self.real, self.reinitialized, self.latest = 0, None, False, {}
        torch.manual_seed(rank)  # all ranks must start from rank 0's weights
        self.stem, self.body, self.head = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.norm = nn.BatchNorm1d(WIDTH) if "batch norm" in features else nn.Identity()
        self.extra = nn.Linear(WIDTH, WIDTH) if "torchscript" in features else nn.Identity()
        self.spare = nn.Linear(WIDTH, WIDTH) if "unused" in features else None
        self.table = nn.Embedding(24, WIDTH, max_norm=1.0) if "max_norm" in features else None
        self.sides = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2 * ("ignore lists" in features)))
        self.adapters = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2 * ("adapters" in features)))
        self.codes = (
            nn.Parameter(torch.ones(WIDTH), features["codebook"] != "frozen") if "codebook" in features else None
        )
        self.pruned = nn.Linear(WIDTH, WIDTH) if features.keys() & {"mask", "bounds"} else nn.Identity()
        self.early = nn.Linear(WIDTH, WIDTH) if "freezing" in features else nn.Identity()
        self.double()
        if "moving average" in features:  # it requires gradients, and so is in the optimizer, but never gets one
            self.average = AveragedModel(self.body, avg_fn=moving_average)
            self.average.n_averaged += 1
        if "routing bias" in features:
            self.routing_bias = nn.Parameter(torch.zeros(WIDTH, dtype=torch.float64))
        self.expected: dict[str, Tensor] = {}  # this worker's own copies of the bystanders, which nothing syncs
        self.read: list[dict[str, Tensor]] = []  # the buffers, as hooks have seen them after each step
        self.seen: dict[str, Tensor] = {}  # the layer "early" as it was when this worker froze it
        self.traces: set[Any] = set()
        self.problems: set[str] = set()
        if "torchscript" in features:
            self.extra = script(self.extra)
        if "tied" in features:
            self.body.bias = self.stem.bias
        if "frozen" in features:
            self.stem.bias.requires_grad_(False)
        if "infinite" in features:
            self.logits = nn.Parameter(torch.tensor([0.0, 0.5, -torch.inf, 1.0], dtype=torch.float64))
        self.updates = {}
        for name in ("buffer", "second buffer"):
            if name in features:
                dtype, persistent, update = features[name]
                start = torch.arange(WIDTH) % 2 if rank and update == "initialized by rank" else torch.ones(WIDTH)
                self.register_buffer(name.replace(" ", "_"), start.to(getattr(torch, dtype)), persistent)
                self.updates[name.replace(" ", "_")] = update
        if "ignored buffer" in features:
            self.register_buffer("ignored", torch.tensor(0.1 * rank, dtype=torch.float64), persistent=False)
            self._ddp_params_and_buffers_to_ignore = ["ignored"]
        for side, name in zip(self.sides, ("weight", "bias"), strict=False):
            side._ddp_params_and_buffers_to_ignore = [name]
        if self.sides and for_ddp:
            listed = getattr(self, "_ddp_params_and_buffers_to_ignore", [])
            self._ddp_params_and_buffers_to_ignore = [*listed, *IGNORED_PARAMETERS]
        start = torch.full((WIDTH,), 0.1 * rank * (features.get("outside") == "differing"), dtype=torch.float64)
        self.outside = [nn.Parameter(start)] * ("outside" in features)  # a plain list hides it from the module
        self.later: list[torch.optim.Optimizer] = []
        self.automatic_optimization = not features.keys() & {"own optimizer", "second optimizer"}
        if "own optimizer" in features:  # without momentum, which Lightning would not save
            owner = self.head if features["own optimizer"] == "for the head" else self
            self.own_optimizer = torch.optim.SGD(owner.parameters(), 0.1)

    @property
    def step(self) -> int:
        """Optimizer steps before the current batch; ``global_step`` misses optimizers that Lightning does not know."""
        return self.current_epoch * self.steps + self.index // self.accumulation

    @property
    def idle(self) -> bool:
        return self.idle_from is not None and self.step >= self.idle_from

    @property
    def padded(self) -> bool:
        """Whether this rank's stream has ended in this epoch."""
        return self.index >= self.padded_from

    def train_dataloader(self) -> DataLoader:
        generator = torch.Generator().manual_seed(self.rank)
        samples = torch.randn(64, 5, WIDTH, generator=generator, dtype=torch.float64)
        batches = samples[self.order] + self.rank
        self.stream = Stream(batches)
        return DataLoader(self.stream if "stream" in self.features else batches, batch_size=None)

    def val_dataloader(self) -> DataLoader:
        return DataLoader(torch.eye(WIDTH, dtype=torch.float64)[None], batch_size=None)

    def new_optimizer(self, rate: float) -> torch.optim.Optimizer | None:
        own = set(self.own_optimizer.param_groups[0]["params"]) if "own optimizer" in self.features else set()
        own |= {self.codes} if self.features.get("codebook") == "in no optimizer" else set()
        parameters = [p for p in (*self.parameters(), *self.outside) if p not in own]
        extras = {"momentum": 0.5, "weight_decay": 0.01} if "momentum" in self.features and not self.idle_from else {}
        return torch.optim.SGD(parameters, rate, **extras) if parameters else None

    def configure_optimizers(self) -> Any:
        optimizer = self.new_optimizer(0.1)
        if self.features.get("second optimizer") == "returned":
            return [optimizer, self.new_optimizer(0.05)]
        if factor := self.features.get("vanishing rate"):
            scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [self.steps + 1], factor)
        elif "schedule" in self.features:
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.2, self.trainer.estimated_stepping_batches)
        else:
            return optimizer
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def loss(self, batch: Tensor) -> Tensor:
        x = batch + sum(0.2 * buffer.double() for buffer in self.buffers(recurse=False))
        x = x + sum(0.1 * side(batch) for side in self.sides) + sum(self.outside)
        if self.table is not None:  # the same rows on all ranks, or DDP's replicas would diverge
            x = x + self.table(torch.arange(2) + 2 * min(self.step, 7))[self.rank]
        if "routing bias" in self.features:
            x = x + self.routing_bias.detach()
        x = self.extra(self.body(self.norm(self.stem(x)).tanh()))
        x = self.pruned(self.early(x))
        if self.features.get("unused") == "on rank 1" and self.rank == 0:
            x = x + self.spare(x)
        if self.adapters:  # as PEFT's set_adapter(), which freezes the other adapters
            by = self.features["adapters"]
            active = self.adapters[(self.step * ("step" in by) + self.rank * ("rank" in by)) % 2]
            self.adapters.requires_grad_(False)
            x = x + active.requires_grad_()(x)
        if "infinite" in self.features:
            x = x * (1 + self.logits.softmax(0))
        return (self.head(x.tanh()) - batch.sin()).square().mean()

    def training_step(self, batch: Tensor, _: int) -> Tensor | None:
        self.batch = batch
        if "batch norm" in self.features and self.norm.running_var.min() < 0:
            self.problems.add("norm.running_var is negative")
        self.update_buffers(batch[0], "from the batch", "from the batch, by assignment")
        self.edit("training_step", "module")
        if self.codes is not None:
            for codes in (self.own_copy("codes"), self.codes.data):
                codes.lerp_(batch[0], 0.3)
        is_idle_by_hand = self.for_ddp and self.padded
        self.norm.train(not is_idle_by_hand)
        loss = self.loss(batch) * (not (self.idle or is_idle_by_hand))
        if "logger" in self.features:
            self.log("loss", loss)
        if self.automatic_optimization:
            return loss
        self.zero_grad()
        for p in self.outside:
            p.grad = None
        self.manual_backward(loss)
        if "second optimizer" in self.features:
            self.current_optimizer().step()
            return None
        self.own_optimizer.step()
        if self.features["own optimizer"] == "for the head":
            self.optimizers().step()
        return None

    def current_optimizer(self) -> Any:
        """Return the first optimizer until the middle of the first epoch, and then the second."""
        has_switched = self.step >= self.steps // 2
        if self.features["second optimizer"] == "returned":
            return self.optimizers()[has_switched]
        self.later = self.later or [self.new_optimizer(0.05)]
        return self.later[0] if has_switched else self.optimizers()

    def on_train_epoch_start(self) -> None:
        if "new optimizers" in self.features:
            self.trainer.optimizers = [self.new_optimizer(0.1 / (1 + self.current_epoch))]
        if self.current_epoch and self.seen:  # after a resume
            self.early.requires_grad_(False)

    def on_validation_start(self) -> None:
        if self.idle_from is None and not self.trainer.sanity_checking:
            self.problems.update(f"in a validation, {text}" for text in self.broken_constraints("on_train_batch_end"))

    def validation_step(self, batch: Tensor, _: int) -> None:
        self.loss(batch)

    def on_train_batch_start(self, batch: Tensor, index: int) -> None:
        self.index = index
        if self.rank == self.current_epoch == index == 0:
            self.update_buffers(batch[0], "on rank 0 at the first batch")
        self.edit("on_train_batch_start", "module")

    def on_after_backward(self) -> None:
        self.update_buffers(self.batch[1], "from the batch, after backward")
        if self.real is not None:
            self.body.weight.data.copy_(self.real)
            self.real = None
        self.edit("on_after_backward", "module")
        self.latest = self.tensors()

    def on_train_batch_end(self, *_: Any) -> None:
        self.read.append({name: getattr(self, name).double().clone() for name in self.updates})
        for name, buffer in (*self.norm.named_buffers("norm"), *self.read[-1].items()):
            if not (self.padded or torch.equal(buffer.double(), self.latest[name])):
                self.problems.add(f"{name} changes between the backward pass and the hooks after the step")
        if "pickled" in self.features and self.step == self.steps:
            self.traces |= traces(self)
        self.update_buffers(5 * self.stem.weight.detach()[0], "from the weights, after the step")
        self.edit("on_train_batch_end", "module")

    def on_train_epoch_end(self) -> None:
        self.edit("on_train_epoch_end", "module")

    def update_buffers(self, source: Tensor, *updates: str) -> None:
        if self.idle or (self.for_ddp and self.padded and "from the batch" in updates[0]):
            return
        for name in (name for name, update in self.updates.items() if update in updates):
            old = getattr(self, name)
            new = (old + source) / 2 if old.is_floating_point() else (old.long() + (source > 0.3)) % 3
            if self.updates[name].endswith("by assignment"):
                setattr(self, name, new.to(old.dtype))
            else:
                old.copy_(new)

    def edit(self, *place: str) -> None:
        """Apply the draw's weight edits that belong to a hook of the module or of the callback."""
        features = self.features
        # An edit after an outer step is local progress, so workers become equal only once recurring edits have ended.
        recurs = self.idle_from is None or self.step < 2 * self.idle_from
        if features.get("clamp") == place and recurs:
            self.stem.weight.data.clamp_(-0.4, 0.4)
        if features.get("normalize") == place and recurs:
            self.body.weight.data = nn.functional.normalize(self.body.weight.data, dim=1)
        if features.get("mask") == place and recurs:
            self.pruned.weight.data.mul_(MASK)
        if features.get("bounds") == place and recurs:
            self.pruned.weight.data.clamp_(0, 0.3)
        if features.get("freezing") == place and not self.seen:
            self.freeze_between_epochs(place[0])
        if features.get("moving average") == place and recurs:
            self.own_copy("average.module.weight").lerp_(self.body.weight.detach(), 0.2)
            self.average.update_parameters(self.body)
        if features.get("routing bias") == place and recurs:
            for bias in (self.own_copy("routing_bias"), self.routing_bias.data):
                bias += 1e-3 * (torch.arange(WIDTH) - self.step % WIDTH).sign()
        if features.get("reinitialize", ())[:2] == place:
            first = (self.idle_from or 0) + features["reinitialize"][2]
            if self.step == first or (place[0] == "on_train_epoch_end" and self.step - self.steps < first <= self.step):
                self.head.weight.data.copy_(3 * torch.eye(WIDTH))
                self.reinitialized = True
        ends_epoch = place[0] == "on_train_batch_end" and self.batches == self.index + 1
        if features.get("swap") == place and not ends_epoch:
            self.real = self.body.weight.detach().clone()
            self.body.weight.data.copy_(0.3 * self.real.sign())

    def freeze_between_epochs(self, hook: str) -> None:
        """Freeze the layer "early" if this hook is next to the end of the first epoch."""
        if self.current_epoch if hook == "on_train_batch_start" else self.index + 1 == self.batches:
            self.early.requires_grad_(False)
            self.seen |= {name: p.clone() for name, p in self.early.named_parameters("early")}

    def broken_constraints(self, *hooks: str) -> list[str]:
        """Return what is wrong with the weights that are masked or bounded in some hooks."""
        applied = {name for name in ("mask", "bounds") if name in self.features and self.features[name][0] in hooks}
        problems = []
        if "mask" in applied and self.pruned.weight[MASK == 0].any():
            problems.append("pruned weights are not zero")
        if "bounds" in applied and not torch.equal(self.pruned.weight, self.pruned.weight.clamp(0, 0.3)):
            problems.append("clamped weights are out of their bounds")
        return problems

    def own_copy(self, name: str) -> Tensor:
        if name not in self.expected:
            self.expected[name] = self.get_parameter(name).detach().clone()
        return self.expected[name]

    def tensors(self) -> dict[str, Tensor]:
        """Return copies of all parameters and buffers that DDP keeps equal."""
        named = dict((*self.named_parameters(), *self.named_buffers()))
        local = ("ignored", *IGNORED_PARAMETERS)
        return {name: tensor.detach().double().clone() for name, tensor in named.items() if name not in local}

    def local_parameters(self) -> dict[str, Tensor]:
        """Return the parameters that each rank trains alone."""
        named = {name: p for name, p in self.named_parameters() if name in IGNORED_PARAMETERS}
        return named | dict(zip(["outside"], self.outside, strict=False))


class Edits(L.Callback):
    """Applies the weight edits that a draw assigns to a callback."""

    def on_train_batch_start(self, _: Any, model: Model, batch: Tensor, index: int) -> None:
        model.index = index
        model.edit("on_train_batch_start", "callback")

    def on_after_backward(self, _: Any, model: Model) -> None:
        model.edit("on_after_backward", "callback")

    def on_train_batch_end(self, _: Any, model: Model, *__: Any) -> None:
        model.edit("on_train_batch_end", "callback")

    def on_train_epoch_end(self, _: Any, model: Model) -> None:
        model.edit("on_train_epoch_end", "callback")


class KeepsCopy(L.Callback):
    """Keeps a moving average of the weights, and a twin of it in a list of floats, which no search takes for one."""

    def on_train_start(self, _: Any, model: Model) -> None:
        kind, where = model.features["kept copy"]
        copies = [deepcopy(layer).requires_grad_(False) for layer in (model.stem, model.body, model.head)]
        self.copy = nn.ModuleList(copies) if kind == "module" else nn.ModuleList(copies).state_dict()
        self.twin, self.updates = self.numbers(), model.rank == 0 or where == "on all ranks"

    def tensors(self) -> list[Tensor]:
        return [*(self.copy if isinstance(self.copy, dict) else self.copy.state_dict()).values()]

    def numbers(self) -> list[float]:
        return torch.cat([t.flatten() for t in self.tensors()]).tolist()

    def on_train_batch_end(self, _: Any, model: Model, *__: Any) -> None:
        self.check(model)
        weights = [p.detach() for layer in (model.stem, model.body, model.head) for p in (layer.weight, layer.bias)]
        if self.updates:
            torch._foreach_lerp_(self.tensors(), weights, 0.2)
        self.twin = self.numbers()

    def check(self, model: Model) -> None:
        if self.numbers() != self.twin:
            model.problems.add("the callback's copy is not what the callback has made it")

    def on_fit_end(self, _: Any, model: Model) -> None:
        self.check(model)


class Recorder(L.pytorch.loggers.Logger):
    """A logger that records the step and the metrics of each call."""

    name, version = "recorder", 0

    def __init__(self) -> None:
        self.calls: list[tuple[int, dict[str, float]]] = []

    def log_hyperparams(self, *_: Any, **__: Any) -> None:
        pass

    def log_metrics(self, metrics: dict[str, float], step: int) -> None:
        self.calls.append((step, metrics))
