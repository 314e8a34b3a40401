"""Every preset and some variants, configured for short runs."""

import re

import torch

from lightning_slowmo import (
    BMUF,
    PRESETS,
    QPRSGD,
    QSR,
    AllReduce,
    DiLoCo,
    Gossip,
    Lean,
    LocalSGD,
    PostLocal,
    Ramp,
    SlowMo,
    SparseLoCo,
    SQuARM,
    Stages,
    Threshold,
)
from lightning_slowmo.commands.check.shortened import PERIOD, shortened
from lightning_slowmo.compression import QSGD, ChunkedTopK, Sign, SignTopK, TopK
from tests.algorithms.training import CHANGING, MOMENTUM, PLAIN, Training

VARIANTS = {
    "local_sgd, overlapped": LocalSGD(6, overlap=2),
    "local_sgd in fragments": LocalSGD(6, fragments=3),
    "slowmo, overlapped in fragments": SlowMo(sync_every=6, overlap=1, fragments=2),
    "lean in fragments": Lean(8, fragments=2),
    "slowmo, compressed": SlowMo(sync_every=4, compressor=TopK(0.2)),
    "slowmo, compressed between": SlowMo(LocalSGD(2), sync_every=4, compressor=QSGD(4)),
    "slowmo without averaging": SlowMo(LocalSGD(2), sync_every=4, average=False),
    "slowmo over allreduce": SlowMo(AllReduce(), sync_every=4),
    "allreduce, compressed": AllReduce(TopK(0.3)),
    "slowmo over qprsgd": SlowMo(QPRSGD(2), sync_every=4),
    "bmuf, warming up": BMUF(4, warmup_steps=8, block_momentum=0.5, nesterov=True),
    "diloco, compressed": DiLoCo(4, compressor=Sign("l2")),
    "diloco with Adam outside": DiLoCo(4, outer_optimizer=torch.optim.Adam),
    "squarm with a trigger": SQuARM("ring", 2, QSGD(3, contractive=True), 0.3, Threshold(60.0, 10.0, every=2)),
    "local_sgd, post-local": LocalSGD(PostLocal(6, 4), fragments=2),
    "lean, post-local": Lean(PostLocal(12, 4)),
    "slowmo, post-local": SlowMo(sync_every=PostLocal(6, 4)),
    "slowmo_sgp, post-local": SlowMo(Gossip(), sync_every=PostLocal(7, 4)),
    "squarm, post-local": SQuARM("ring", PostLocal(5, 2), SignTopK(k=2), trigger=Threshold()),
    "slowmo with QSR": SlowMo(sync_every=QSR(2, 0.2, warmup_steps=4), overlap=1),
    "slowmo_sgp with QSR": SlowMo(Gossip(), sync_every=QSR(2, 0.2)),
    "bmuf in stages": BMUF(Stages({0: 1, 5: 3}), warmup_steps=4, block_momentum=0.5),
    "qprsgd_gossip in stages": QPRSGD(Stages({0: 1, 5: 3}), transport="gossip"),
    "diloco with a ramp": DiLoCo(4, outer_momentum=Ramp({0: 0.0, 8: 0.9, 16: 0.4}), fragments=2),
    "slowmo_sgp with a ramp": SlowMo(Gossip(), sync_every=4, slow_momentum=Ramp({0: 0.0, 12: 0.8})),
    "sparse_loco of few": SparseLoCo(4, 0.8, 0.9, ChunkedTopK(k=2, chunk=4)),
    "qprsgd with feedback": QPRSGD(3, Sign("l1"), "two_shot", error_feedback=True),
}

TAKES_ADAM = {"apmsqueeze", "des_loc"}

TAKES_PLAIN_SGD = {"sketched_sgd", "sensed_sgd"}


def configured(name):
    """A preset or variant, with a period that ends several times in these short runs."""
    if name == "lean":  # the preset's stages are short enough, but these tests want the period of the others
        return Lean(PERIOD)
    return VARIANTS[name] if name in VARIANTS else shortened(name)


def optimizer_for(name):
    if name in TAKES_ADAM:
        return torch.optim.Adam
    return PLAIN if name in TAKES_PLAIN_SGD else MOMENTUM


ALL = [*PRESETS, *VARIANTS]

OTHER_SETTINGS = "muloco", "slowmo_sgp", "slowmo_dpsgd", "choco_sgd", "sparq_sgd"
"""Presets that only change the numbers of another one, or put a base that is tested alone under SlowMo."""

DISTINCT_PRESETS = [name for name in PRESETS if name not in OTHER_SETTINGS]
"""One preset of each runtime, and of each of its paths."""

OTHER_SCHEDULES = [name for name in VARIANTS if re.search("post-local|QSR|stages|ramp", name)]
"""Variants that change when a sync happens or its momentum, but not how it treats a tensor."""

DISTINCT_SYNCS = [*DISTINCT_PRESETS, *(name for name in VARIANTS if name not in OTHER_SCHEDULES)]
"""The presets and variants for tests of dtypes, rounding and memory."""


def training(workers, name, problem=CHANGING, dtype=torch.float64, start=None):
    return Training(workers, configured(name), problem, optimizer_for(name), dtype, start)
