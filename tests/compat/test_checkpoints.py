"""What earlier versions have saved opens whole: training continues as theirs did."""

import json
import re
import warnings
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import lightning as L
import pytest
import torch
from packaging.version import Version
from torch.distributed.checkpoint import FileSystemReader

from lightning_slowmo.algorithms.lean.all_reduce import BlockMean
from lightning_slowmo.algorithms.slowmo import SlowMoLoop
from lightning_slowmo.compat.lean import LeanMean
from lightning_slowmo.engine._checkpoints.checkpoint import FORMAT
from lightning_slowmo.runtime.base import Runtime
from tests.compat import runs
from tests.compat.archives import VERSIONS, archive
from tests.elastic.servers import rendezvous
from tests.harness import run_trainers

OTHER_NUMBERS = {"qprsgd": 8, "qprsgd_gossip": 8, "sketched_sgd": 7, "sensed_sgd": 7}
"""Cases that draw random numbers, with the first step that is made with them: 0.3 draws others than versions before."""

OTHER_LEVELS = {"divided means": 8}
"""Cases whose messages have other levels than in 0.4, with the first step after one."""

FALLBACK = r"(?i)resum\w+ from (the averaged model|its weights|the edited weights)"
"""Matches the warnings that a checkpoint cannot be resumed exactly."""

WITH_THE_LAST_RATE = VERSIONS[: VERSIONS.index("0.6")]
"""The versions in which SlowMo divided by a period's last learning rate."""

SHARDS_TORCH = "2.16"
"""The version of torch that has written the distributed checkpoints, whose metadata older ones may not read."""


def with_the_rate_of(version):
    """Return a context in which SlowMo divides by the same learning rate as in a version.

    Up to 0.5 that was a period's last rate, and now it is its mean. These runs have a decaying rate, so that is the one
    intended difference.
    """
    if version not in WITH_THE_LAST_RATE:
        return nullcontext()
    return mock.patch.object(SlowMoLoop, "local_rates", Runtime.local_rates)


def cases(among):
    """Yield each version with those of the cases that it has saved."""
    for version in VERSIONS:
        with archive(version) as files:
            saved = {Path(name).stem for name in files.getnames() if name.endswith(".json")}
        yield from ((version, case) for case in among if case in saved)


def some_in_ci(among):
    """Yield :func:`cases` as parameters, of which most are left to ``make test-long``.

    CI resumes SlowMo and lean from every version. Each other case it resumes from the first and the last version that
    has saved it, and from one in between, which differs from case to case.
    """
    saved = [*cases(among)]
    for number, case in enumerate(among):
        versions = [version for version, other in saved if other == case]
        between = versions[1:-1] or versions
        in_ci = versions if case in ("slowmo", "lean") else (versions[0], between[number % len(between)], versions[-1])
        for version in versions:
            yield pytest.param(version, case, marks=[] if version in in_ci else [pytest.mark.slow])


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """Where the files of each version lie."""
    found = {version: tmp_path_factory.mktemp("saved") for version in VERSIONS}
    for version, folder in found.items():
        with archive(version) as files:
            files.extractall(folder, filter="data")
    return found


def resume(folder, version, case, **options):
    """Resume a checkpoint, which must not fall back to the averaged model, and return the results of the fit."""
    with warnings.catch_warnings(record=True) as caught, with_the_rate_of(version):
        warnings.simplefilter("always")
        resumed = runs.fit(case, resume=f"{folder}/{case}.ckpt", **options)
    assert not [str(w.message) for w in caught if re.search(FALLBACK, str(w.message))]
    return resumed


def assert_continues(folder, version, case, goes):
    """Compare the losses and final weights of a resumed fit with those of the version that saved it."""
    went = json.loads((folder / f"{case}.json").read_text())
    equal = {name: loss for name, loss in went["losses"].items() if int(name[2:]) >= runs.SAVED_AT}
    assert goes["losses"].keys() == equal.keys()
    if case in OTHER_LEVELS and Version(version) < Version("0.5"):
        equal = {name: loss for name, loss in equal.items() if int(name[2:]) < OTHER_LEVELS[case]}
    elif version not in ("0.1", "0.2"):  # before, a fit ended after the outer step
        for name, values in went["end"].items():
            ends = (torch.tensor(x, dtype=torch.float64) for x in (goes["end"][name], values))
            torch.testing.assert_close(*ends, rtol=1e-6, atol=1e-6)  # Adam magnifies rounding where a gradient is 0
    elif case in OTHER_NUMBERS:
        equal = {name: loss for name, loss in equal.items() if int(name[2:]) < OTHER_NUMBERS[case]}
    assert {name: goes["losses"][name] for name in equal} == pytest.approx(equal, rel=1e-9)


@pytest.mark.parametrize(("version", "case"), [*some_in_ci(runs.CASES)])
def test_training_continues_as_in_the_version_that_saved_it(folders, version, case):
    assert_continues(folders[version], version, case, resume(folders[version], version, case))


def resume_hierarchical(rank, folders):
    return {(version, case): resume(folders[version], version, case) for version, case in cases(runs.HIERARCHICAL)}


@pytest.fixture(scope="module")
def hierarchical(folders):
    """The results of all hierarchical cases, by rank."""
    return run_trainers(4, resume_hierarchical, folders)


@pytest.mark.processes
@pytest.mark.parametrize(("version", "case"), [*cases(runs.HIERARCHICAL)])
def test_workers_of_two_processes_continue_as_in_the_version_that_saved_them(folders, hierarchical, version, case):
    for results in hierarchical:
        assert_continues(folders[version], version, case, results[version, case])


class KindOfAllReduce(L.Callback):
    """Records the all-reduce with which training ends. With a single worker, the losses do not show it."""

    def on_train_end(self, trainer, module):
        self.found = type(trainer.strategy.engine.runtimes[0].average)


def resume_elastic(rank, folder, version):
    kind = KindOfAllReduce()
    with rendezvous() as (host, port):
        return resume(folder, version, runs.ELASTIC, callbacks=[kind], rendezvous=f"{host}:{port}"), kind.found


@pytest.mark.processes
@pytest.mark.parametrize("version", VERSIONS[VERSIONS.index("0.7") :])
def test_an_elastic_worker_continues_as_in_the_version_that_saved_it(folders, version):
    resumed, kind = run_trainers(1, resume_elastic, folders[version], version)[0]
    assert kind is (LeanMean if version == "0.7" else BlockMean)
    assert_continues(folders[version], version, runs.ELASTIC, resumed)


def resume_quantized(rank, folder, version):
    return resume(folder, version, runs.QUANTIZED)


@pytest.mark.processes
@pytest.mark.parametrize("version", VERSIONS[VERSIONS.index("0.12") :])
def test_quantized_processes_continue_with_the_rounding_of_the_version_that_saved_them(folders, version):
    of_rank_0, _ = run_trainers(2, resume_quantized, folders[version], version)  # DDP ends with each rank's own buffers
    assert_continues(folders[version], version, runs.QUANTIZED, of_rank_0)


def resume_scaled(rank, earlier, path):
    whole = runs.fit(runs.SCALED, save=path)
    return whole, runs.fit(runs.SCALED, resume=path), resume(earlier, "0.2", runs.SCALED)


@pytest.mark.processes
def test_each_worker_continues_with_its_own_loss_scale_from_a_checkpoint_of_today_and_of_0_2(folders, tmp_path):
    results, _ = run_trainers(2, resume_scaled, folders["0.2"], f"{tmp_path}/scaled.ckpt")
    went = json.loads((folders["0.2"] / f"{runs.SCALED}.json").read_text())
    assert [each["scales"] for each in (went, *results)] == [[8.0, 4.0]] * 4


class GatherMomentum(L.Callback):
    """All-gathers the optimizer's state, which needs this run's process groups. Those of 0.6 had other names."""

    def on_train_start(self, trainer, module):
        for p in module.parameters():
            assert trainer.optimizers[0].state[p]["momentum_buffer"].full_tensor().shape == p.shape


def resume_shards(rank, case, version, path):
    with with_the_rate_of(version):
        return runs.fit(case, resume=path, callbacks=[GatherMomentum()])["losses"]


SAVED_SHARDS = [
    (case, version)
    for case, since in [(runs.SHARDS, "0.2"), (runs.LEAN_SHARDS, "0.9")]
    for version in VERSIONS[VERSIONS.index(since) :]
]
"""Each has processes of its own, because a device mesh keeps its threads and sockets after the fit."""


@pytest.mark.processes
@pytest.mark.parametrize(("case", "version"), SAVED_SHARDS)
def test_shards_continue_as_in_the_version_that_saved_them(folders, case, version):
    checkpoint = folders[version] / f"{case}.ckpt"
    try:
        FileSystemReader(checkpoint).read_metadata()
    except ValueError as error:  # TensorProperties has gained a field, strides
        if torch.__version__ >= SHARDS_TORCH or "too many values to unpack (expected 5" not in str(error):
            raise
        pytest.skip(f"torch {torch.__version__} cannot read the distributed checkpoints of torch {SHARDS_TORCH}")
    losses = run_trainers(4, resume_shards, case, version, str(checkpoint))[0]
    before = json.loads(checkpoint.with_suffix(".json").read_text())["losses"]
    assert losses
    assert losses == pytest.approx({name: before[name] for name in losses}, rel=1e-9)


@pytest.mark.parametrize("version", WITH_THE_LAST_RATE)
def test_the_mean_rate_changes_resumed_slowmo_runs_only_slightly(folders, version):
    before = json.loads((folders[version] / "slowmo.json").read_text())["losses"]
    now = runs.fit("slowmo", resume=f"{folders[version]}/slowmo.ckpt")["losses"]
    assert now == pytest.approx({name: before[name] for name in now}, rel=0.02)


@pytest.mark.parametrize(("version", "moment"), [("0.5", "after"), ("0.6", "after"), ("0.6", "during")])
def test_a_model_that_was_pickled_with_hooks_loads_and_computes_the_same(folders, version, moment):
    loaded, fresh = torch.load(folders[version] / f"pickled {moment} training.pt", weights_only=False), runs.Net("").net
    x = torch.randn(4, 6, dtype=torch.float64)
    assert loaded[0]._load_state_dict_pre_hooks
    torch.testing.assert_close(loaded(x), fresh(x))
    assert not loaded.load_state_dict(fresh.state_dict()).missing_keys


class Momentum(L.Callback):
    """The slow momentum with which training goes on."""

    def on_train_start(self, trainer, module):
        state = trainer.strategy.engine.runtimes[0].state
        self.found = [state[p]["outer"]["momentum"].clone() for p in module.parameters()]


@pytest.mark.parametrize("version", VERSIONS)
def test_another_number_of_workers_resumes_with_the_slow_momentum(folders, version):
    momenta = Momentum(), Momentum()
    runs.fit("slowmo", resume=f"{folders[version]}/slowmo.ckpt", callbacks=[momenta[0]])
    with pytest.warns(UserWarning, match="saved by 2 workers and is resumed by 3"):
        runs.fit("slowmo", resume=f"{folders[version]}/slowmo.ckpt", workers=3, callbacks=[momenta[1]])
    torch.testing.assert_close(momenta[0].found, momenta[1].found)
    assert min(float(u.abs().sum()) for u in momenta[0].found[:1]) > 0


def test_a_missing_file_and_a_later_format_are_named(folders, tmp_path):
    path = folders["0.2"] / "slowmo.ckpt"
    checkpoint = torch.load(path, weights_only=True)
    torch.save(checkpoint, tmp_path / "alone.ckpt")
    with pytest.warns(UserWarning, match=r"slow state cannot be read \(shared.pt: .*without slow state"):
        runs.fit("slowmo", resume=str(tmp_path / "alone.ckpt"))
    torch.save(checkpoint | {"slowmo": {"format": FORMAT + 1}}, tmp_path / "later.ckpt")
    with pytest.raises(ValueError, match=f"has format {FORMAT + 1}, and this version .* reads formats up to {FORMAT}"):
        runs.fit("slowmo", resume=str(tmp_path / "later.ckpt"))
