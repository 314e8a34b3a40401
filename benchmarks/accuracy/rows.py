"""The side-by-side tables: each task's problem, its training settings, and the strategies that are compared on it."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from benchmarks.accuracy.problems import (
    BagOfWords,
    Burgers,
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
from lightning_slowmo import PRESETS, Algorithm, AllReduce, Quantized, SlowMo
from lightning_slowmo.compression import Uniform


def sgd(parameters: Sequence[nn.Parameter], rate: float) -> list[Optimizer]:
    """Return SGD with Nesterov momentum."""
    return [torch.optim.SGD(parameters, rate, momentum=0.9, nesterov=True, weight_decay=5e-4, fused=True)]


def adam(parameters: Sequence[nn.Parameter], rate: float, weight_decay: float = 0.01) -> list[Optimizer]:
    """Return AdamW."""
    return [torch.optim.AdamW(parameters, rate, betas=(0.9, 0.999), weight_decay=weight_decay, fused=True)]


def muon(
    parameters: Sequence[nn.Parameter],
    rate: float,
    momentum: float = 0.95,
    *,
    hidden: Collection[int],
    nesterov: bool = False,
) -> list[Optimizer]:
    """Return Muon for hidden matrices, AdamW at 0.15 of its rate for the rest, as in MuLoCo."""
    matrices = [p for place, p in enumerate(parameters) if place in hidden]
    rest = [p for place, p in enumerate(parameters) if place not in hidden]
    first = torch.optim.Muon(matrices, rate, momentum=momentum, nesterov=nesterov, weight_decay=0.01)
    return [first, torch.optim.AdamW(rest, 0.15 * rate, betas=(0.9, 0.95), weight_decay=0.01)]


INNER: dict[str, Callable[..., list[Optimizer]]] = {
    "SGD": sgd,
    "AdamW": adam,
    "Adam": partial(adam, weight_decay=0.0),
    "Muon": muon,
    "Nesterov Muon": partial(muon, nesterov=True),  # torch's default
}
"""Optimizers by name."""


def inner_of(name: str, problem: Problem) -> Inner:
    """Return the optimizer factory for a name."""
    return partial(INNER[name], hidden=problem.hidden) if name.endswith("Muon") else INNER[name]


class Row(NamedTuple):
    """A row of a table: an algorithm, and the name of its inner optimizer."""

    algorithm: Algorithm
    inner: str


FEW: dict[str, Algorithm] = {
    "ddp": AllReduce(),
    "lean": PRESETS["lean"],
    "lean, every 2": replace(PRESETS["lean"], sync_every=2),
    "quantized": Quantized(),
    "quantized, 2 bits": Quantized(2),
    "quantized, 4 bits": Quantized(4, error_feedback=False),
    "quantized, error feedback": Quantized(4, error_feedback=True),
    "quantized, 8 bits": Quantized(8, error_feedback=False),
    "slowmo": PRESETS["slowmo"],
}
"""The strategies that most users choose between."""


@dataclass(frozen=True)
class Table:
    """A problem and the strategies that are compared on it.

    Attributes:
        problem: creates the problem from the path of its data.
        rows: the rows by name.
        rates: the centre of the learning-rate search, by optimizer name.
        training: the training settings of all rows.
        data: the kind of data, as in ``--data KIND=PATH``; empty for synthetic data.
        tuning: the seeds of the learning-rate search.
    """

    problem: Callable[[str], Problem]
    rows: Mapping[str, Row]
    rates: Mapping[str, float]
    training: Training
    data: str
    tuning: tuple[int, ...] = (101, 102)

    def tuned_row(self, name: str) -> str:
        """Return the row whose search gives a row its learning rate: ``ddp``, if that has the same optimizer."""
        return "ddp" if self.rows[name].inner == self.rows["ddp"].inner else name


def of_minutes(problem: Callable[[str], Problem], inner: str, rate: float, training: Training, data: str = "") -> Table:
    """Return a table of the rows in :data:`FEW`, all at the best learning rate of ``ddp``."""
    rows = {name: Row(algorithm, inner) for name, algorithm in FEW.items()}
    return Table(problem, rows, {inner: rate}, training, data)


def with_muon(table: Table, rate: float) -> Table:
    """Add DDP over Muon, which orthogonalizes its updates as ``lean`` does, at a learning rate of its own."""
    return replace(
        table, rows={**table.rows, "ddp, Muon": Row(AllReduce(), "Muon")}, rates={**table.rates, "Muon": rate}
    )


def with_row(table: Table, name: str, algorithm: Algorithm) -> Table:
    """Add an algorithm over ``ddp``'s optimizer."""
    return replace(table, rows={**table.rows, name: Row(algorithm, table.rows["ddp"].inner)})


def with_apmsqueeze(table: Table) -> Table:
    """Add the preset ``apmsqueeze``, whose paper trains BERT."""
    return with_row(table, "apmsqueeze", PRESETS["apmsqueeze"])


def with_quantized_slowmo(table: Table) -> Table:
    """Add SlowMo with pseudo-gradients of three bits, the alternative to ``lean`` over Muon."""
    return with_row(table, "slowmo, 3 bits", SlowMo(compressor=Uniform(3, fit_range=True)))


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

OVER_MUON = {
    "characters_muon": replace(
        with_quantized_slowmo(of_minutes(CHARACTERS, "Nesterov Muon", 0.04, Training(4, 32, 300, 15), "text")),
        tuning=(101,),  # the neighbouring rates are 3 % and 8 % behind
    ),
    "burgers_muon": of_minutes(lambda _: Burgers(), "Nesterov Muon", 0.064, Training(2, 128, 300, 15)),
}
"""Two tasks in which every strategy runs over Muon. The first has four times the batch of ``characters``."""


def pretraining(inner: str, rate: float, workers: int, layers: int = 3, width: int = 96) -> Table:
    """Return a table that pretrains a GPT of 0.4 million parameters on 8.2 million characters, in batches of 32."""
    problem = partial(Text, length=64, layers=layers, width=width, evaluated=3000)
    table = of_minutes(problem, inner, rate, Training(workers, 32 // workers, 4000, 200), "corpus")
    return replace(table, tuning=(101,))


PRETRAINING = {
    "pretraining": with_row(pretraining("AdamW", 0.008, workers=8), "diloco", PRESETS["diloco"]),
    "pretraining_32_workers": pretraining("AdamW", 0.008, workers=32),
    "pretraining_muon": with_quantized_slowmo(pretraining("Nesterov Muon", 0.04, workers=8)),
    "pretraining_wide": pretraining("AdamW", 0.004, workers=8, layers=2, width=128),
    "pretraining_wide_32_workers": pretraining("AdamW", 0.004, workers=32, layers=2, width=128),
}
"""Runs of the usual length, about 20 tokens per parameter. In a corpus of 11 MB or more, each token is seen once.

Each learning rate is ``ddp``'s best of four. The wide model consists of whole tiles, and its rate was not searched.
"""

TABLES = {
    **TEN,
    **LONG,
    **OVER_MUON,
    **PRETRAINING,
    "burgers": of_minutes(lambda _: Burgers(), "Adam", 0.064, Training(2, 128, 300, 15)),
    "burgers_spikes": of_minutes(lambda _: Burgers(), "Adam", 0.064, Training(2, 128, 300, 15, spike_every=50)),
    "images_sorted": replace(TEN["images_adamw"], training=Training(10, 8, 600, 30, sorted_shards=10)),
    "distilgpt2": of_minutes(DistilGPT2, "AdamW", 5e-5, Training(4, 4, 96, 5), "text"),
}
"""All tables by task name."""
