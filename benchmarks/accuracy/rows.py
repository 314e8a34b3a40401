"""The rows of the side-by-side tables: every preset, and variants with schedules and compressors."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn
from torch.optim import Optimizer

from benchmarks.accuracy.hooks import BFloat16, PowerSGD
from benchmarks.accuracy.problems import (
    BagOfWords,
    Captions,
    DistilGPT2,
    Images,
    NewToken,
    Photos,
    Problem,
    Recommender,
    Text,
    Translation,
)
from benchmarks.accuracy.stacked import Inner, Training
from lightning_slowmo import (
    BMUF,
    DESLOC,
    PRESETS,
    QPRSGD,
    QSR,
    Algorithm,
    AllReduce,
    APMSqueeze,
    DiLoCo,
    Gossip,
    IsoLoCo,
    LocalSGD,
    NoLoCo,
    PostLocal,
    Quantized,
    Ramp,
    SensedSGD,
    SketchedSGD,
    SlowMo,
    SparseLoCo,
    Stages,
)
from lightning_slowmo.compression import QSGD, Bins

Make = Callable[[float], Algorithm]
"""Creates an algorithm from the peak learning rate, on which QSR's coefficient depends."""


def sgd(parameters: Sequence[nn.Parameter], rate: float, momentum: float = 0.9) -> list[Optimizer]:
    """Return SGD, with Nesterov momentum unless ``momentum`` is 0."""
    nesterov = momentum > 0
    return [torch.optim.SGD(parameters, rate, momentum, nesterov=nesterov, weight_decay=5e-4, fused=True)]


def adam(parameters: Sequence[nn.Parameter], rate: float, weight_decay: float = 0.01) -> list[Optimizer]:
    """Return AdamW."""
    return [torch.optim.AdamW(parameters, rate, betas=(0.9, 0.999), weight_decay=weight_decay, fused=True)]


def muon(
    parameters: Sequence[nn.Parameter], rate: float, momentum: float = 0.95, *, hidden: Collection[int]
) -> list[Optimizer]:
    """Return Muon for hidden matrices, AdamW at 0.15 of its rate for the rest, as in MuLoCo."""
    matrices = [p for place, p in enumerate(parameters) if place in hidden]
    rest = [p for place, p in enumerate(parameters) if place not in hidden]
    first = torch.optim.Muon(matrices, rate, momentum=momentum, nesterov=False, weight_decay=0.01)
    return [first, torch.optim.AdamW(rest, 0.15 * rate, betas=(0.9, 0.95), weight_decay=0.01)]


INNER: dict[str, Callable[..., list[Optimizer]]] = {
    "SGD": sgd,
    "plain SGD": partial(sgd, momentum=0.0),
    "AdamW": adam,
    "Adam": partial(adam, weight_decay=0.0),
    "Muon": muon,
}
"""Optimizers by name."""


def inner_of(name: str, problem: Problem) -> Inner:
    """Return the optimizer factory for a name."""
    return partial(muon, hidden=problem.hidden) if name == "Muon" else INNER[name]


@dataclass(frozen=True)
class Row:
    """A row of a table.

    Attributes:
        make: creates the algorithm from the peak learning rate.
        inner: the name of the inner optimizer.
        accumulate: number of batches per optimizer step.
    """

    make: Make
    inner: str
    accumulate: int = 1


def _of(algorithm: Algorithm) -> Make:
    return lambda rate: algorithm


POST_LOCAL = PostLocal(12, 24)
"""All-reduces gradients during the warm-up (5 % of the steps), and sends 9 % of DDP's bytes in total."""
STAGES = Stages({0: 4, 24: 12, 120: 24})
RAMP = Ramp({12: 0.0, 60: 0.9, 180: 0.9, 240: 0.5})


def qsr(rate: float) -> QSR:
    """Return QSR with periods of at least 4 steps; under cosine decay it syncs as often as a constant period of 12."""
    return QSR(base=4, coefficient=2.4 * rate, warmup_steps=12)


MOMENTUM_ROWS: dict[str, Make] = {
    "ddp": _of(AllReduce()),
    "ddp, bfloat16": _of(BFloat16()),
    **{f"ddp, PowerSGD {rank}": _of(PowerSGD(rank)) for rank in (1, 2, 4)},
    "local_sgd": _of(LocalSGD(12)),
    "slowmo": _of(SlowMo(sync_every=12)),
    "local_sgd, post-local": _of(LocalSGD(POST_LOCAL)),
    "local_sgd, QSR": lambda rate: LocalSGD(qsr(rate)),
    "slowmo, post-local": _of(SlowMo(sync_every=POST_LOCAL)),
    "slowmo, QSR": lambda rate: SlowMo(sync_every=qsr(rate)),
    "iso_loco": _of(IsoLoCo(12)),
    "iso_loco, every 4 in 4 bits": _of(PRESETS["iso_loco"]),
    "lean": _of(PRESETS["lean"]),
    "lean_auto": _of(PRESETS["lean_auto"]),  # simulated workers have no link: a period of 2
    "bmuf": _of(BMUF(12)),
    "sgp": _of(PRESETS["sgp"]),
    "slowmo_sgp": _of(PRESETS["slowmo_sgp"]),
    "qprsgd": _of(QPRSGD()),
    "squarm_sgd": _of(PRESETS["squarm_sgd"]),
    "slowmo, 4 bits": _of(SlowMo(sync_every=12, compressor=QSGD(4, norm="max", bucket=512))),
    "local_sgd, every 48": _of(LocalSGD(48)),
    "slowmo, every 48": _of(SlowMo(sync_every=48)),
    "local_sgd, every 4": _of(LocalSGD(4)),
    "slowmo, every 4": _of(SlowMo(sync_every=4)),
    "local_sgd, every 24": _of(LocalSGD(24)),
    "slowmo, every 24": _of(SlowMo(sync_every=24)),
    "local_sgd, stages": _of(LocalSGD(STAGES)),
    "slowmo, overlap 4": _of(SlowMo(sync_every=12, overlap=4)),
    "dpsgd": _of(PRESETS["dpsgd"]),
    "osgp": _of(PRESETS["osgp"]),
    "choco_sgd": _of(PRESETS["choco_sgd"]),
    "qprsgd_gossip": _of(PRESETS["qprsgd_gossip"]),
    "slowmo_osgp": _of(PRESETS["slowmo_osgp"]),
    "slowmo_dpsgd": _of(PRESETS["slowmo_dpsgd"]),
}
"""Rows that use SGD with momentum on images, and AdamW on text, because SGD trains transformers poorly."""
ADAM_ROWS: dict[str, Make] = {
    "diloco": _of(DiLoCo(12)),
    "sparse_loco": _of(SparseLoCo(12)),
    "noloco": _of(NoLoCo(12)),
    "des_loc": _of(DESLOC(12)),
    "pier": _of(DiLoCo(POST_LOCAL, outer_momentum=RAMP)),
    "diloco, 2 bits": _of(DiLoCo(12, compressor=Bins(2))),
    "diloco, every 48": _of(DiLoCo(48)),
    "apmsqueeze": _of(APMSqueeze(warmup_steps=48)),
}
"""Rows that use AdamW on every task."""
BOTH_ROWS: dict[str, Make] = {
    "ddp, AdamW": _of(AllReduce()),
    "local Adam": _of(LocalSGD(12)),
    "slowmo, AdamW": _of(SlowMo(sync_every=12)),
    "local Adam, QSR": lambda rate: LocalSGD(qsr(rate)),
}
"""AdamW versions of rows in :data:`MOMENTUM_ROWS`, for images only: on text they would be duplicates."""
OTHER_ROWS = {
    "sparq_sgd": Row(_of(PRESETS["sparq_sgd"]), "plain SGD"),
    "sketched_sgd": Row(_of(SketchedSGD(uncompressed_below=1000)), "plain SGD"),
    "sensed_sgd": Row(_of(SensedSGD(uncompressed_below=1000)), "plain SGD"),
    "muloco": Row(_of(DiLoCo(12, outer_momentum=0.6)), "Muon"),
    "ddp, Muon": Row(_of(AllReduce()), "Muon"),
}


def _rows(momentum: str, adam: dict[str, Make]) -> dict[str, Row]:
    """Return all rows; ``momentum`` names the inner optimizer of :data:`MOMENTUM_ROWS`."""
    return {
        **{name: Row(make, momentum) for name, make in MOMENTUM_ROWS.items()},
        **{name: Row(make, "AdamW") for name, make in adam.items()},
        "ddp, 12 batches a step": Row(_of(AllReduce()), momentum, accumulate=12),
        **OTHER_ROWS,
    }


BETAS = (0.2, 0.4, 0.6, 0.8)
SLOWMO: dict[str, Make] = {
    "ddp": _of(AllReduce()),
    "local_sgd, every 12": _of(LocalSGD(12)),
    "local_sgd, every 48": _of(LocalSGD(48)),
    "sgp": _of(Gossip()),
    **{f"slowmo {b}, every {tau}": _of(SlowMo(sync_every=tau, slow_momentum=b)) for tau in (12, 48) for b in BETAS},
    **{f"slowmo {b} over sgp, every 48": _of(SlowMo(Gossip(), sync_every=48, slow_momentum=b)) for b in BETAS},
}
"""The SlowMo paper's base algorithms, alone and with each slow momentum."""

OUTER_STEPS = ((0.7, 0.0), (1.0, 0.5), (1.4, 0.3), (1.4, 0.7), (2.0, 0.5))
DEFAULTS: dict[str, Make] = {
    "ddp": _of(AllReduce()),
    "iso_loco": _of(PRESETS["iso_loco"]),
    **{
        f"iso_loco, rate {rate}, momentum {momentum}": _of(
            replace(PRESETS["iso_loco"], outer_lr=rate, outer_momentum=momentum)
        )
        for rate, momentum in OUTER_STEPS
    },
    "slowmo": _of(SlowMo(sync_every=12)),
    **{f"slowmo, {momentum}": _of(SlowMo(sync_every=12, slow_momentum=momentum)) for momentum in (0.2, 0.8)},
}
"""Presets and variants of their hyperparameters, to test the defaults on tasks that they were not tuned on."""


FEW: dict[str, Make] = {
    "ddp": _of(AllReduce()),
    "lean": _of(PRESETS["lean"]),
    "lean, every 2": _of(replace(PRESETS["lean"], sync_every=2)),
    "quantized": _of(Quantized()),
    "quantized, 8 bits": _of(Quantized(8)),
    "slowmo": _of(PRESETS["slowmo"]),
    "ddp, PowerSGD": _of(PowerSGD(2)),
}
"""The strategies that most users choose between."""


SHORT = Training()


@dataclass(frozen=True)
class Table:
    """A problem and the strategies that are compared on it.

    Attributes:
        problem: creates the problem from the path of its data.
        rows: the rows by name.
        rates: the centre of the learning-rate search, by optimizer name.
        training: the training settings of all rows.
        data: the kind of data, as in ``--data KIND=PATH``; empty for synthetic data.
        one_rate: whether all rows with the optimizer of ``ddp`` use its best learning rate.
        tuning: the seeds of the learning-rate search.
    """

    problem: Callable[[str], Problem]
    rows: Mapping[str, Row]
    rates: Mapping[str, float]
    training: Training = SHORT
    data: str = "images"
    one_rate: bool = False
    tuning: tuple[int, ...] = (101,)

    def tuned_row(self, name: str) -> str:
        """Return the row whose search gives a row its learning rate."""
        return "ddp" if self.one_rate and self.rows[name].inner == self.rows["ddp"].inner else name


def of_minutes(problem: Callable[[str], Problem], inner: str, rate: float, training: Training, data: str = "") -> Table:
    """Return a table of the rows in :data:`FEW`, all at the best learning rate of ``ddp``."""
    rows = {name: Row(make, inner) for name, make in FEW.items()}
    return Table(problem, rows, {inner: rate}, training, data, one_rate=True, tuning=(101, 102))


def with_muon(table: Table, rate: float) -> Table:
    """Add DDP over Muon, which orthogonalizes its updates as ``lean`` does, at a learning rate of its own."""
    return replace(
        table, rows={**table.rows, "ddp, Muon": OTHER_ROWS["ddp, Muon"]}, rates={**table.rates, "Muon": rate}
    )


def with_apmsqueeze(table: Table) -> Table:
    """Add the preset ``apmsqueeze``, whose paper trains BERT."""
    return replace(table, rows={**table.rows, "apmsqueeze": Row(_of(PRESETS["apmsqueeze"]), table.rows["ddp"].inner)})


CHARACTERS = partial(Text, length=48, layers=2, width=64)

TEN = {
    "images_sgd": replace(
        of_minutes(Images, "SGD", 0.04, Training(8, 8, 600, 30), "images"),
        tuning=(101, 102, 103, 104, 105),  # the rates 0.04 and 0.08 are too close for two seeds
    ),
    "images_adamw": with_muon(of_minutes(Images, "AdamW", 0.008, Training(8, 8, 600, 30), "images"), 0.02),
    "characters": with_muon(of_minutes(CHARACTERS, "AdamW", 0.008, Training(4, 8, 600, 30), "text"), 0.02),
    "translation": with_muon(of_minutes(Translation, "AdamW", 0.008, Training(4, 8, 400, 20), "pairs"), 0.02),
    "bag_of_words": of_minutes(lambda _: BagOfWords(), "Adam", 0.16, Training(4, 16, 800, 40)),
    "recommender": of_minutes(lambda _: Recommender(), "Adam", 0.02, Training(4, 64, 800, 40)),
    "new_token": of_minutes(lambda _: NewToken(), "Adam", 0.32, Training(4, 16, 400, 20)),
    "photos": of_minutes(Photos, "SGD", 0.02, Training(4, 8, 120, 6), "images"),
    "captions": with_apmsqueeze(of_minutes(Captions, "AdamW", 1e-3, Training(4, 8, 120, 6), "text")),
    "lora": of_minutes(partial(Captions, rank=8), "AdamW", 4e-3, Training(4, 8, 120, 6), "text"),
}
"""Ten representative tasks that take minutes each; the last three fine-tune pretrained models.

The learning rates are the results of the searches for ``ddp`` and Muon, so ``--no-search`` gives the same table.
"""

LONG = {
    "images_long": replace(
        TEN["images_adamw"], training=Training(4, 16, 4000, 200), rates={"AdamW": 0.004, "Muon": 0.01}
    ),
    "characters_long": replace(TEN["characters"], training=Training(4, 4, 4000, 200)),
}
"""Two of those tasks with 4,000 steps, of which ``lean`` spends most in its last stage."""

TABLES = {
    "images": Table(
        Images, _rows("SGD", ADAM_ROWS | BOTH_ROWS), {"SGD": 0.04, "plain SGD": 0.4, "AdamW": 0.008, "Muon": 0.02}
    ),
    "text": Table(Text, _rows("AdamW", ADAM_ROWS), {"plain SGD": 0.4, "AdamW": 0.008, "Muon": 0.04}, data="text"),
    "slowmo": Table(Images, {name: Row(make, "SGD") for name, make in SLOWMO.items()}, {"SGD": 0.04}),
    "defaults": Table(
        Text, {name: Row(make, "AdamW") for name, make in DEFAULTS.items()}, {"AdamW": 0.008}, data="text"
    ),
    **TEN,
    **LONG,
    "images_sorted": replace(TEN["images_adamw"], training=Training(10, 8, 600, 30, sorted_shards=10)),
    "distilgpt2": of_minutes(DistilGPT2, "AdamW", 5e-5, Training(4, 4, 96, 5), "text"),
}
"""All tables by task name."""
