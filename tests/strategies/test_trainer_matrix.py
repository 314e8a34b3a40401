"""Whatever people train: the optimizers and layers of torch that keep state, with an algorithm of every family.

``make test-integration`` tries a few pairs, and ``make test-long`` most of them.
``python -m tests.strategies.test_trainer_matrix`` prints all as a table.
"""

import inspect
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, partial
from typing import Any

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    Callback,
    EMAWeightAveraging,
    ModelPruning,
    StochasticWeightAveraging,
)
from torch import Tensor, nn
from torch.nn.utils import parametrizations, prune, spectral_norm, weight_norm
from torch.utils.data import DataLoader

from lightning_slowmo import PRESETS, Algorithm, SimulatedStrategy, SlowMoStrategy, Workers, local_steps, together
from lightning_slowmo.compression import SignTopK
from tests.harness import run_trainers
from tests.strategies.models import trainer

EVERY, STEPS, BATCH = 4, 36, 16

FAMILIES = {
    "lean": replace(PRESETS["lean"], sync_every=EVERY, outer_lr=1.0),  # more shoots over where a step comes late
    "slowmo": replace(PRESETS["slowmo"], sync_every=EVERY),
    "diloco": replace(PRESETS["diloco"], sync_every=EVERY),
    "sgp": PRESETS["sgp"],
    "qprsgd": replace(PRESETS["qprsgd"], sync_every=EVERY),
    "choco_sgd": replace(PRESETS["choco_sgd"], compressor=SignTopK(k=8)),
    "apmsqueeze": replace(PRESETS["apmsqueeze"], warmup_steps=STEPS // 2),
    "sketched_sgd": replace(PRESETS["sketched_sgd"], k=16, columns=64, uncompressed_below=5),
}
"""One preset of every family, with a period that ends often in these short runs."""

# With the default outer_lr, a single worker would skip the syncs.
LOSSLESS_LEAN = replace(FAMILIES["lean"], compressor=None, sgd_lr_scale=1.0, outer_lr=0.9, match_progress=False)
"""Lean without what depends on the number of workers."""

ROUNDED = ("qprsgd", "choco_sgd", "apmsqueeze", "sketched_sgd")
"""Those whose messages leave something out, which depends on the number of workers."""

ADAM, PLAIN = partial(torch.optim.Adam, lr=0.02), partial(torch.optim.SGD, lr=0.05)


# What is trained ------------------------------------------------------------------------------------------------------


class Codebook(nn.Module):
    """Vector quantization, whose codes follow the mean of the vectors that they stand for."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("codes", torch.randn(16, 8))

    def forward(self, x: Tensor) -> Tensor:
        nearest = torch.cdist(x.detach(), self.codes).argmin(1)
        if self.training:
            for code in nearest.unique():
                self.codes[code].lerp_(x.detach()[nearest == code].mean(0), 0.2)
        return x + (self.codes[nearest] - x).detach()


class Last(nn.Module):
    """A recurrent layer over the inputs, one at a time; its last output."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x[..., None])[0][:, -1]


class Tokens(nn.Module):
    """An embedding of the signs of the inputs."""

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.table = nn.Embedding(64, 8, **options)

    def forward(self, x: Tensor) -> Tensor:
        return self.table((x > 0).long() @ 2 ** torch.arange(6))


def lazy() -> nn.Module:
    layer = nn.LazyLinear(8)
    layer(torch.zeros(1, 6))
    return layer


def quantized() -> nn.Module:
    from torch.ao.quantization import FakeQuantize, MovingAverageMinMaxObserver

    return FakeQuantize(MovingAverageMinMaxObserver, quant_min=0, quant_max=255)


LAYERS: dict[str, Callable[[], nn.Module]] = {
    "BatchNorm1d": lambda: nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8)),
    "InstanceNorm1d": lambda: nn.Sequential(
        nn.Linear(6, 8), nn.Unflatten(1, (2, 4)), nn.InstanceNorm1d(2, track_running_stats=True), nn.Flatten()
    ),
    "LayerNorm": lambda: nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8)),
    "spectral_norm": lambda: parametrizations.spectral_norm(nn.Linear(6, 8)),
    "spectral_norm, old": lambda: spectral_norm(nn.Linear(6, 8)),
    "weight_norm": lambda: parametrizations.weight_norm(nn.Linear(6, 8)),
    "weight_norm, old": lambda: weight_norm(nn.Linear(6, 8)),
    "orthogonal": lambda: nn.Sequential(nn.Linear(6, 8), parametrizations.orthogonal(nn.Linear(8, 8))),
    "Embedding(max_norm)": lambda: Tokens(max_norm=1.0),
    "LazyLinear": lazy,
    "pruning": lambda: prune.l1_unstructured(nn.Linear(6, 8), "weight", 0.3),
    "fake quantization": lambda: nn.Sequential(nn.Linear(6, 8), quantized()),
    "codebook": lambda: nn.Sequential(nn.Linear(6, 8), Codebook()),
    "LSTM": lambda: Last(nn.LSTM(1, 8, batch_first=True)),
    "GRU": lambda: Last(nn.GRU(1, 8, batch_first=True)),
}

RATES = {"Adadelta": 1.0, "ASGD": 0.05, "LBFGS": 0.3, "SGD": 0.005, "Adafactor": 0.1, "Adagrad": 0.1, "Adamax": 0.05}
OPTIONS: dict[str, dict[str, Any]] = {
    "SGD": {"momentum": 0.9},
    # Without a line search, a small batch now and then causes a step ten times too long, also under Local SGD.
    "LBFGS": {"max_iter": 3, "line_search_fn": "strong_wolfe"},
}
OPTIMIZERS: dict[str, Callable[..., torch.optim.Optimizer]] = {
    name: partial(kind, lr=RATES.get(name, 0.02), **OPTIONS.get(name, {}))
    for name, kind in sorted(vars(torch.optim).items())
    if inspect.isclass(kind) and issubclass(kind, torch.optim.Optimizer) and kind is not torch.optim.Optimizer
}

CALLBACKS: dict[str, Callable[[], Callback]] = {
    "EMAWeightAveraging": lambda: EMAWeightAveraging(decay=0.9),
    "StochasticWeightAveraging": lambda: StochasticWeightAveraging(0.01, swa_epoch_start=1),
    "ModelPruning": lambda: ModelPruning("l1_unstructured", amount=0.2),
    "BackboneFinetuning": lambda: BackboneFinetuning(1, backbone_initial_lr=0.02),
}


def build(subject: str, algorithm: str | None) -> tuple[nn.Module, torch.optim.Optimizer]:
    """The model of a subject, and its optimizer: what the algorithm needs, if the subject is a layer."""
    torch.manual_seed(0)
    sparse = subject == "SparseAdam"
    first = LAYERS[subject]() if subject in LAYERS else Tokens(sparse=True) if sparse else nn.Linear(6, 8)
    net = nn.Sequential(first, nn.Tanh(), nn.Linear(8, 1))
    for p in net.parameters():
        p.requires_grad_(not (sparse and p.shape[-1] != 8) and not (subject == "Muon" and p.dim() != 2))
    if sparse:
        net[2].requires_grad_(False)
    return net, optimizer_of(net, subject, algorithm)


def optimizer_of(net: nn.Module, subject: str, algorithm: str | None) -> torch.optim.Optimizer:
    make = OPTIMIZERS.get(subject) or (PLAIN if algorithm == "sketched_sgd" else ADAM)
    return make([p for p in net.parameters() if p.requires_grad])


# Training -------------------------------------------------------------------------------------------------------------


def examples(seed: int, count: int) -> tuple[Tensor, Tensor]:
    x = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    noise = torch.randn(count, 1, generator=torch.Generator().manual_seed(seed + 1))
    return x, x[:, :3].sum(1, keepdim=True) - x[:, 3:4].abs() + 0.5 * noise


def batches(*seeds: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Of each seed, side by side in a batch."""
    each = [examples(1000 * seed + 7, STEPS * BATCH) for seed in seeds]
    for step in range(STEPS):
        place = slice(step * BATCH, (step + 1) * BATCH)
        yield torch.cat([x[place] for x, _ in each]), torch.cat([y[place] for _, y in each])


def train(net: nn.Module, optimizer: torch.optim.Optimizer, *seeds: int) -> None:
    for x, y in batches(*seeds):

        def closure(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(net(x), y)
            loss.backward()
            return loss

        closure()
        optimizer.step(closure if isinstance(optimizer, torch.optim.LBFGS) else None)


class Fitted(L.LightningModule):
    """The model of a callback."""

    def __init__(self, subject: str, algorithm: str | None) -> None:
        super().__init__()
        self.net, _ = build(subject, algorithm)
        self.backbone, self.of = self.net[0], (subject, algorithm)

    def training_step(self, batch: list[Tensor], _: int) -> Tensor:
        return nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return optimizer_of(self, *self.of)


def fitted(subject: str, algorithm: str | None, strategy: Any, data: Iterable[Any], workers: int = 1) -> float:
    """The loss after a fit with a callback, which may act between epochs."""
    module, epochs = Fitted(subject, algorithm), 3
    fitting = trainer(workers, strategy, max_epochs=epochs, callbacks=CALLBACKS[subject]())
    fitting.fit(module, DataLoader(list(data)[: STEPS // epochs], batch_size=None))
    return error(module.net)


def configured(name: str, equal_batches: bool) -> Algorithm:
    """A family's algorithm. With equal batches, on which any number of workers must agree, lean is lossless."""
    return LOSSLESS_LEAN if name == "lean" and equal_batches else FAMILIES[name]


def fit_all(rank: int, subject: str) -> dict[tuple[str, int], float]:
    """The losses of two processes, of which the second has the batches of one seed or the other."""
    warnings.filterwarnings("ignore", "All workers have taken the same steps")
    ends = {}
    for name in FAMILIES:
        for seed in (1, 2):
            data = batches(seed if rank else 1)
            algorithm = configured(name, equal_batches=seed == 1)
            ends[name, seed] = fitted(subject, name, SlowMoStrategy(algorithm), data, workers=2)
    return ends


@cache
def fits(subject: str) -> dict[tuple[str, int], float]:
    """What all fits with a callback end with; processes, as it acts on the model of each."""
    first, second = run_trainers(2, fit_all, subject)
    assert first == second, "the workers end apart"
    return first


def error(net: nn.Module) -> float:
    x, y = examples(5, 512)
    with torch.no_grad():
        return float(nn.functional.mse_loss(net.eval()(x), y))


@cache
def goal(subject: str, algorithm: str | None) -> float:
    """The higher loss of averaged gradients, which are those of all workers' batches, and of one worker alone."""
    ends = []
    for seeds in ((1, 2), (1,)):
        if subject in CALLBACKS:
            ends.append(fitted(subject, algorithm, "auto", batches(*seeds)))
            continue
        net, optimizer = build(subject, algorithm)
        train(net, optimizer, *seeds)
        ends.append(error(net))
    return max(ends)


def trained(subject: str, name: str, *seeds: int) -> float:
    """The loss of the model on which workers end, each with the batches of its own seed."""

    def work(workers: Workers) -> float:
        net, optimizer = build(subject, name)
        with local_steps(net, optimizer, algorithm, workers):
            train(net, optimizer, seeds[workers.rank])
        return error(net)

    algorithm = configured(name, equal_batches=len(set(seeds)) == 1)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "All workers have taken the same steps")
        if subject in CALLBACKS and len(seeds) == 1:
            return fitted(subject, name, SimulatedStrategy(algorithm, workers=1), batches(*seeds))
        if subject in CALLBACKS:
            return fits(subject)[name, seeds[1]]
        ends = together(Workers.simulated(len(seeds)), work)
    assert len(set(ends)) == 1, f"the workers end apart: {ends}"
    return ends[0]


REFUSED = {
    **{(each, "apmsqueeze"): "needs torch.optim.Adam or AdamW" for each in OPTIMIZERS.keys() - {"Adam", "AdamW"}},
    **{(each, "sketched_sgd"): "needs torch.optim.SGD without any" for each in OPTIMIZERS},  # this SGD has momentum
}
"""The pairs that must be refused, with the reason. All others must train."""


def ratio(subject: str, name: str) -> float | None:
    """How far above the goal workers end; None if the pair is refused."""
    if reason := REFUSED.get((subject, name)):
        with pytest.raises(ValueError, match=reason):
            trained(subject, name, 1, 2)
        return None
    end = trained(subject, name, 1, 2)
    together_, alone = trained(subject, name, 1, 1), trained(subject, name, 1)
    rounding = 0.0 if name == "lean" else 0.2 if name in ROUNDED else 0.01
    assert abs(together_ - alone) <= rounding * alone, f"equal batches end at {together_}, one worker at {alone}"
    return end / goal(subject, name if name == "sketched_sgd" else None)


SUBJECTS = (*LAYERS, *OPTIMIZERS, *CALLBACKS)
QUICK = [
    ("spectral_norm", "slowmo"),
    ("codebook", "sgp"),
    ("BatchNorm1d", "qprsgd"),
    ("RMSprop", "diloco"),
    ("SGD", "lean"),
]


def families_of(subject: str) -> list[str]:
    """Return the families of a subject's tests. Those that sync in a similar way take turns."""
    if subject in CALLBACKS:  # they share their processes
        return [*FAMILIES]
    turn = SUBJECTS.index(subject) % 2
    of_gradients = ["apmsqueeze", "sketched_sgd"]  # both refuse nearly every optimizer, which costs nothing
    names = ["lean", "qprsgd", ("slowmo", "diloco")[turn], ("sgp", "choco_sgd")[turn]]
    return names + (of_gradients if subject in OPTIMIZERS else [of_gradients[turn]])


PAIRS = dict.fromkeys([*QUICK, *((subject, name) for subject in SUBJECTS for name in families_of(subject))])


@pytest.mark.parametrize(
    ("subject", "name"), [pytest.param(*pair, marks=[] if pair in QUICK else pytest.mark.slow) for pair in PAIRS]
)
def test_every_layer_optimizer_and_callback_trains_with_every_family(subject, name):
    above = ratio(subject, name)
    assert above is None or above < 1.5


def row(subject: str) -> tuple[str, list[str]]:
    """A line of the table, and what went wrong."""
    warnings.simplefilter("ignore")
    cells, problems = [], []
    for name in FAMILIES:
        try:
            above = ratio(subject, name)
            cells.append("-" if above is None else f"{above:.2f}")
            problems += [f"{subject}, {name}: {above:.2f}"] if above and above >= 1.5 else []
        except (Exception, pytest.fail.Exception) as problem:
            cells.append("failed")
            problems.append(f"{subject}, {name}: {type(problem).__name__}: {problem}")
    return f"| {' | '.join([subject, *cells])} |", problems


def main() -> int:
    """Print how far above the goal each pair ends."""
    print(f"| | {' | '.join(FAMILIES)} |")
    print("|---" * (len(FAMILIES) + 1) + "|")
    found = []
    with ProcessPoolExecutor(int(sys.argv[1]) if len(sys.argv) > 1 else None) as pool:
        for line, problems in pool.map(row, SUBJECTS):
            print(line, flush=True)
            found += problems
    print(*found, sep="\n", end="", file=sys.stderr)
    return int(bool(found))


if __name__ == "__main__":
    raise SystemExit(main())
