"""Resumes the checkpoints of ``runs.py``.

Worker processes import this module and not ``test_checkpoints.py``, which reads every archive to list its cases.
"""

import re
import warnings
from contextlib import nullcontext
from unittest import mock

import lightning as L
from packaging.version import Version
from torch.distributed.tensor import DTensor

from lightning_slowmo.algorithms.slowmo import SlowMoLoop
from lightning_slowmo.runtime.base import Runtime
from tests.compat import runs
from tests.compat.archives import VERSIONS
from tests.compat.earlier_rules import rules_of
from tests.elastic.servers import rendezvous

FALLBACK = r"(?i)resum\w+ from (the averaged model|its weights|the edited weights)"
"""Matches the warnings that a checkpoint cannot be resumed exactly."""

WITH_THE_LAST_RATE = VERSIONS[: VERSIONS.index("0.6")]
"""The versions in which SlowMo divided by a period's last learning rate."""


def with_the_rate_of(version):
    """Return a context in which SlowMo divides by the same learning rate as in a version.

    Up to 0.5 that was a period's last rate, and now it is its mean. These runs have a decaying rate, so that is the one
    intended difference.
    """
    if version not in WITH_THE_LAST_RATE:
        return nullcontext()
    return mock.patch.object(SlowMoLoop, "local_rates", Runtime.local_rates)


def resume(folder, version, case, **options):
    """Resume a checkpoint, which must not fall back to the averaged model, and return the results of the fit."""
    if "quantized" in case and Version(version) < Version("0.18"):
        options["bits"] = 4  # these versions store no precision, and a new run gives the table 8 bits
    with warnings.catch_warnings(record=True) as caught, with_the_rate_of(version), rules_of(version):
        warnings.simplefilter("always")
        resumed = runs.fit(case, resume=f"{folder}/{case}.ckpt", **options)
    assert not [str(w.message) for w in caught if re.search(FALLBACK, str(w.message))]
    return resumed


def resume_each(rank, folders, cases):
    return {(version, case): resume(folders[version], version, case) for version, case in cases}


def resume_elastic(rank, folders, versions):
    found = {}
    for version in versions:
        with rendezvous() as (host, port):
            found[version] = resume(folders[version], version, runs.ELASTIC, rendezvous=f"{host}:{port}")
    return found


def resume_scaled(rank, earlier, path):
    whole = runs.fit(runs.SCALED, save=path)
    return whole, runs.fit(runs.SCALED, resume=path), resume(earlier, "0.2", runs.SCALED)


class GatherMomentum(L.Callback):
    """All-gathers the optimizer's state, which needs this run's process groups. Those of 0.6 had other names."""

    def on_train_start(self, trainer, module):
        for p in module.parameters():
            assert trainer.optimizers[0].state[p]["momentum_buffer"].full_tensor().shape == p.shape


def resume_shards(rank, folders, cases):
    losses = {}
    for case, version in cases:
        with with_the_rate_of(version):
            resumed = runs.fit(case, resume=f"{folders[version]}/{case}.ckpt", callbacks=[GatherMomentum()])
        losses[case, version] = resumed["losses"]
    return losses


class WholeMomenta(L.Callback):
    """The inner and the slow momentum with which training goes on, as whole tensors."""

    def on_train_start(self, trainer, module):
        (runtime,) = trainer.strategy.engine.runtimes
        self.found = [runtime.steps]
        for p in module.parameters():
            layout = {"shape": p.shape, "stride": p.stride()}
            slow = DTensor.from_local(runtime.state[p]["outer"]["momentum"], p.device_mesh, p.placements, **layout)
            self.found += [x.full_tensor().tolist() for x in (runtime.optimizer.state[p]["momentum_buffer"], slow)]


def resume_on_two_meshes(rank, path):
    momenta = {workers: WholeMomenta() for workers in (2, 1)}
    for workers, callback in momenta.items():
        runs.fit(runs.SHARDS, resume=path, workers=workers, callbacks=[callback])
    return [callback.found for callback in momenta.values()]
