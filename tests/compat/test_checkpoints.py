"""What earlier versions have saved opens whole: training continues as theirs did."""

import json
import shutil
from functools import cache
from itertools import batched
from pathlib import Path

import lightning as L
import pytest
import torch
from packaging.version import Version
from torch.utils._pytree import tree_map_only

from lightning_slowmo.algorithms.sensed_sgd import SensedSGD, sensing_for, to_blocks
from lightning_slowmo.engine.migrations.files import FORMAT
from lightning_slowmo.engine.migrations.measurements import shortest_vector
from lightning_slowmo.engine.migrations.shards import joined_states
from tests.compat import runs
from tests.compat.archives import VERSIONS, archive
from tests.compat.continuations import (
    WITH_THE_LAST_RATE,
    resume,
    resume_each,
    resume_elastic,
    resume_on_two_meshes,
    resume_scaled,
    resume_shards,
)
from tests.harness import run_trainers

OTHER_NUMBERS = {"qprsgd": 8, "qprsgd_gossip": 8, "sketched_sgd": 7, "sensed_sgd": 7}
"""Cases that draw random numbers, with the first step that is made with them: 0.3 draws others than versions before."""

OTHER_LEVELS = {"divided means": 8}
"""Cases whose messages have other levels than in 0.4, with the first step after one."""

WITH_OTHER_RULES = "0.6", "0.7"
"""The versions whose runs of lean continue under today's rules, which show from the second step on."""


@cache
def saved_by(version):
    """Return the cases in a version's archive."""
    with archive(version) as files:
        return {Path(name).stem for name in files.getnames() if name.endswith(".json")}


def cases(among):
    """Return each version with those of the cases that it has saved."""
    return [(version, case) for version in VERSIONS for case in among if case in saved_by(version)]


def some_in_ci(among):
    """Yield :func:`cases` as parameters, of which most are left to ``make test-long``.

    CI resumes SlowMo and lean from every version. Each other case it resumes from the first and the last version that
    has saved it, and from one in between, which differs from case to case.
    """
    saved = cases(among)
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


def assert_continues(folder, version, case, goes):
    """Compare the losses and final weights of a resumed fit with those of the version that saved it."""
    went = json.loads((folder / f"{case}.json").read_text())
    equal = {name: loss for name, loss in went["losses"].items() if int(name[2:]) >= runs.SAVED_AT}
    assert goes["losses"].keys() == equal.keys()
    if "lean" in case and version in WITH_OTHER_RULES and case != runs.ELASTIC:
        equal = {name: loss for name, loss in equal.items() if int(name[2:]) == runs.SAVED_AT}
    elif case in OTHER_LEVELS and Version(version) < Version("0.5"):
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


@pytest.mark.parametrize("version", WITH_OTHER_RULES)
@pytest.mark.parametrize("part", ["error", "error of means", "mean in flight"])
def test_lean_uses_each_tensor_of_a_version_with_other_rules(folders, version, part, tmp_path):
    case = "lean with a table in flight"
    for saved in folders[version].glob(f"{case}.ckpt*"):
        (shutil.copytree if saved.is_dir() else shutil.copy)(saved, tmp_path / saved.name)
    ends = [resume(tmp_path, version, case)["end"]]
    for name in ("net.0.table.weight",) if part == "mean in flight" else ("net.0.table.weight", "net.1.weight"):
        for file in (tmp_path / f"{case}.ckpt.slowmo").iterdir():
            content = torch.load(file, weights_only=True)
            (unit,) = content["state"]["units"]
            in_flight = unit["on_their_way"] if version == "0.6" else unit["pending_syncs"][0]["in_flight"]
            tensors = in_flight[0][-1] if part == "mean in flight" else unit["state"][name].get(part)
            tree_map_only(torch.Tensor, lambda x: x.add_(0.01), tensors)
            torch.save(content, file)
        ends.append(resume(tmp_path, version, case)["end"])
        assert ends[-1][name] != ends[-2][name]


class Measurements(L.Callback):
    """The momentum and the residual of SensedSGD with which training goes on, with the columns of all workers."""

    def on_train_start(self, trainer, module):
        states = [engine.runtimes[0].state[module.net[0].weight] for engine in trainer.strategy.engines]
        self.found = [torch.cat([state[key] for state in states], dim=1) for key in ("momentum", "error")]


@pytest.mark.parametrize("version", ["0.1", "0.2"])
def test_sensed_sgd_measures_its_saved_momentum_and_residual_anew(folders, version):
    resume(folders[version], version, "sensed_sgd", callbacks=[measurements := Measurements()])
    (file,) = (folders[version] / "sensed_sgd.ckpt.slowmo").glob("*/shared.pt")
    (saved,) = torch.load(file, weights_only=True)["shared"]["units"]
    for key, found in zip(("momentum", "residual"), measurements.found, strict=True):
        x = shortest_vector(saved[key][0], saved["sensing"][0])
        torch.testing.assert_close(found, sensing_for(SensedSGD(0.5, block=8), x).measure(to_blocks(x, 8, 2)))


def test_the_sensing_matrix_of_0_2_is_known():
    table = torch.tensor([[-5.0], [-7.0], [7.0], [-3.0]]) / 2**0.5  # what 0.2 has measured of 0, 1, ..., 7
    x = shortest_vector(table, {"block": 8, "seed": 12035550249420947055, "length": 8})
    torch.testing.assert_close(x @ torch.arange(8.0), table.square().sum())  # x is that vector's projection


@pytest.fixture(scope="module")
def hierarchical(folders):
    """The results of all hierarchical cases, by rank."""
    return run_trainers(4, resume_each, folders, cases(runs.HIERARCHICAL))


@pytest.mark.processes
@pytest.mark.parametrize(("version", "case"), cases(runs.HIERARCHICAL))
def test_workers_of_two_processes_continue_as_in_the_version_that_saved_them(folders, hierarchical, version, case):
    for results in hierarchical:
        assert_continues(folders[version], version, case, results[version, case])


SAVED_ELASTIC, SAVED_QUANTIZED = (VERSIONS[VERSIONS.index(since) :] for since in ("0.7", "0.12"))


@pytest.fixture(scope="module")
def elastic(folders):
    """The results of the elastic worker, by version."""
    return run_trainers(1, resume_elastic, folders, SAVED_ELASTIC)[0]


@pytest.mark.processes
@pytest.mark.parametrize("version", SAVED_ELASTIC)
def test_an_elastic_worker_continues_as_in_the_version_that_saved_it(folders, elastic, version):
    assert_continues(folders[version], version, runs.ELASTIC, elastic[version])


@pytest.fixture(scope="module")
def quantized(folders):
    """The results of rank 0, by version and case. DDP ends with each rank's own buffers."""
    return run_trainers(2, resume_each, folders, [(version, runs.QUANTIZED) for version in SAVED_QUANTIZED])[0]


@pytest.mark.processes
@pytest.mark.parametrize("version", SAVED_QUANTIZED)
def test_quantized_processes_continue_with_the_rounding_of_the_version_that_saved_them(folders, quantized, version):
    assert_continues(folders[version], version, runs.QUANTIZED, quantized[version, runs.QUANTIZED])


@pytest.mark.processes
def test_each_worker_continues_with_its_own_loss_scale_from_a_checkpoint_of_today_and_of_0_2(folders, tmp_path):
    results, _ = run_trainers(2, resume_scaled, folders["0.2"], f"{tmp_path}/scaled.ckpt")
    went = json.loads((folders["0.2"] / f"{runs.SCALED}.json").read_text())
    assert [each["scales"] for each in (went, *results)] == [[8.0, 4.0]] * 4


SAVED_SHARDS = [
    (case, version)
    for case, since in [(runs.SHARDS, "0.2"), (runs.LEAN_SHARDS, "0.9")]
    for version in VERSIONS[VERSIONS.index(since) :]
]


@pytest.fixture(scope="module")
def shards(folders):
    """A function that returns the losses of a sharded case.

    Only four cases share their processes, because a device mesh keeps its threads and sockets after the fit.
    """
    found = {}

    def losses_of(case, version):
        if (case, version) not in found:
            series = next(each for each in batched(SAVED_SHARDS, 4, strict=False) if (case, version) in each)
            found.update(run_trainers(4, resume_shards, folders, series)[0])
        return found[case, version]

    return losses_of


@pytest.mark.processes
@pytest.mark.parametrize(("case", "version"), SAVED_SHARDS)
def test_shards_continue_as_in_the_version_that_saved_them(folders, shards, case, version):
    losses = shards(case, version)
    before = json.loads((folders[version] / f"{case}.json").read_text())["losses"]
    assert losses
    assert losses == pytest.approx({name: before[name] for name in losses}, rel=1e-9)


@pytest.mark.processes
@pytest.mark.parametrize("version", ["0.2", "0.3", "0.8"])
def test_shards_keep_the_optimizer_and_the_slow_momentum_on_another_mesh(folders, version):
    same_mesh, other_mesh = run_trainers(4, resume_on_two_meshes, folders[version] / f"{runs.SHARDS}.ckpt")[0]
    assert same_mesh[0] == runs.SAVED_AT
    assert other_mesh == same_mesh


@pytest.mark.parametrize("dim", [0, 1])
@pytest.mark.parametrize("fsdp", [False, True])
@pytest.mark.parametrize("whole", [torch.arange(30.0).view(5, 6), torch.zeros(5, 6)], ids=["different", "equal"])
def test_tensor_parallel_shards_are_joined(whole, dim, fsdp):
    shards = [part.chunk(2)[row] if fsdp else part for row in range(2) for part in whole.chunk(2, dim)]
    joined = joined_states([{"w": {"momentum": x, "step": 3}} for x in shards], {"w": whole}, columns=2)
    torch.testing.assert_close(joined, {"w": {"momentum": whole, "step": 3}})


@pytest.mark.parametrize("version", WITH_THE_LAST_RATE)
def test_the_mean_rate_changes_resumed_slowmo_runs_only_slightly(folders, version):
    before = json.loads((folders[version] / "slowmo.json").read_text())["losses"]
    now = runs.fit("slowmo", resume=f"{folders[version]}/slowmo.ckpt")["losses"]
    assert now == pytest.approx({name: before[name] for name in now}, rel=0.02)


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
    with pytest.warns(UserWarning, match=r"slow state cannot be read \(.*shared.pt.*without slow state"):
        runs.fit("slowmo", resume=str(tmp_path / "alone.ckpt"))
    torch.save(checkpoint | {"slowmo": {"format": FORMAT + 1}}, tmp_path / "later.ckpt")
    with pytest.raises(ValueError, match=f"has format {FORMAT + 1}, and this version .* reads formats up to {FORMAT}"):
        runs.fit("slowmo", resume=str(tmp_path / "later.ckpt"))
