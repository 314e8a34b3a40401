"""A drawn sweep is refused exactly if the rule says so. Otherwise each job is the single run with the same overrides.

The rule is applied here to the single runs, so it knows nothing of the order of the values.
"""

import random
import re
from functools import cache
from importlib.util import find_spec
from itertools import product

import pytest

from tests.recipes.launching.starts import Outcome, start

pytestmark = pytest.mark.skipif(not (find_spec("optuna") and find_spec("submitit")), reason="needs the sweeps extra")

QUICK = (12, 10)
"""The sweeps that CI runs: one starts its jobs, and the other submits them."""

DIGITS = ("digits/slowmo", "digits/sgp", "digits/ddp", "digits/local_sgd")

FILES = [
    ("experiment", ("text/ddp", "text/slowmo", "text/lean"), ("data.length=32", "+data.crop=1", "~data.test_share")),
    ("experiment", ("text/ddp", *DIGITS[:2]), ("data.length=32", "data.crop=1", "++data.held_out=0.1")),
    ("experiment", DIGITS, ("strategy.algorithm.sync_every=3", "data.corp=1", "hydra/launcher=slurm")),
    ("experiment", ("long", "long_and_brief"), ("hydra.launcher.account=007", "hydra/launcher=slurm")),
    ("experiment", ("long", "short", "partition_by_seed", DIGITS[0]), ("hydra.launcher.partition=own",)),
    ("experiment", ("variable", "joblib", "folder_by_seed", DIGITS[0]), ("data.crop=1",)),
    ("experiment", ("callback", "bucket", "optuna", "digits/tau_sweep", *DIGITS[:2]), ("data.crop=1",)),
    ("experiment", ("'1e-3'", "'2024'", "1e-3", "2024", DIGITS[0]), ("sweep_name=1.10", "sweep_name='1.10'")),
    ("strategy", ("sgp", "osgp", "dpsgd", "slowmo"), ("strategy.algorithm.overlap=1", "strategy.algorithm.push_sum=1")),
    ("optimizer", ("adam", "adamw", "sgd"), ("optimizer.betas=[0.8,0.9]", "optimizer.nesterov=false")),
    ("logger", ("tensorboard", "wandb", "none"), ("logger.csv.name=1e3", "logger.wandb.project='2024'")),
]
"""A group, some of its files, and overrides that all, some or none of these files take."""

VALUES = {
    "seed": ("1", "2"),
    "optimizer.lr": ("0.1", "1e-2", "O.01"),
    "strategy.algorithm.sync_every": ("6", "3", "0"),
    "sweep_name": ("007", "1e3", "1_000", "'1e3'", "true", r"a\,b"),
    "trainer.devices": ("2", "4"),
    "data.batch_size": ("8", "4096"),
}

IGNORED = {"callback": "hydra.callbacks.mark", "optuna": "hydra/sweeper", "digits/tau_sweep": "the sweep over"}
"""The experiments with a setting that a swept file cannot have, and the words with which the warning names it."""


def draw(rng):
    """Return the values of each swept key, and the other overrides."""
    group, files, overrides = rng.choice(FILES)
    swept = {group: rng.sample(files, 2)}
    if rng.random() < 0.3:
        key = rng.choice(list(VALUES))
        swept[key] = rng.sample(VALUES[key], 2)
    fixed = [rng.choice(overrides)] if rng.random() < 0.7 else []
    return swept, [word for word in fixed if word.partition("=")[0] not in swept]


def distinct_sweeps(count):
    """Return drawn sweeps that all differ. All but those of :data:`QUICK` are slow."""
    rng, found = random.Random(0), []
    while len(found) < count:
        if (sweep := draw(rng)) not in found:
            found.append(sweep)
    slow = [pytest.mark.slow]
    return [pytest.param(*each, id=str(n), marks=[] if n in QUICK else slow) for n, each in enumerate(found)]


@cache
def single_run(*words):
    """Return the outcome of a single run."""
    try:
        return start(*words, "hydra.mode=RUN")
    except ValueError as error:
        if "must be a string" not in str(error):  # Hydra's own, for a file's name that it reads as a number
            raise
        return Outcome()


def needs(run):
    """Return the options of sbatch that a run asks for; None if it asks for this machine."""
    if not run.launcher["_target_"].endswith("SlurmLauncher"):
        return None
    size = {"nodes": str(run.run["trainer"]["num_nodes"]), "ntasks-per-node": str(run.run["trainer"]["devices"])}
    return size | {key: run.launcher[key] for key in ("partition", "account")}


def folder_of(number, words):
    """Return the name of a job's folder in its sweep."""
    given = dict(word.partition("=")[::2] for word in words)
    return given.get("seed", "1") if given.get("experiment") == "folder_by_seed" else str(number)


def trains(words):
    """Return the start that a job must have; None if it must fail. Only a sweep reads the URL in ``bucket``."""
    return None if "experiment=bucket" in words else single_run(*words).starts.get(None)


def reasons_to_refuse(jobs):
    """Return the words of which a refusal must have one; none if the sweep must start."""
    if not all(single_run(*words).has_jobs for words in jobs):
        return ["Hydra refuses", "Could not"]
    runnable = {number: words for number, words in enumerate(jobs) if trains(words)}
    if not runnable:
        return ["No checked job"]
    first, *others = (needs(trains(words)) for words in runnable.values())
    if any(other != first for other in others):
        return ["hydra/launcher=", "hydra.launcher.partition=", "tasks_per_node="]
    if len({folder_of(*each) for each in runnable.items()}) < len(runnable):
        return ["hydra.sweep.subdir"]
    return []


def without_mark(run):
    """Return what a run's workers get, without the trace of a callback of Hydra."""
    return run and run.run | {"context": run.run["context"][:-1]}


@pytest.mark.parametrize(("swept", "fixed"), distinct_sweeps(110))
def test_a_sweep_is_refused_only_by_the_rule_and_each_job_is_its_single_run(swept, fixed, record_property):
    axes = [[f"{key}={value}" for value in values] for key, values in swept.items()]
    jobs = [(*words, *fixed) for words in product(*axes)]
    sweep = start("--multirun", *(f"{key}={','.join(values)}" for key, values in swept.items()), *fixed)
    record_property("outcome", "submitted" if sweep.request else "started" if sweep.has_jobs else "refused")
    if reasons := reasons_to_refuse(jobs):
        assert not sweep.request
        assert not sweep.has_jobs
        assert any(reason in sweep.output for reason in reasons), sweep.output
        return
    failing = re.findall(r"^The jobs? with (.*?) will fail\.", sweep.warning, re.M)
    assert sum(len(names.split("; ")) for names in failing) == sum(not trains(words) for words in jobs), sweep.output
    for name in set(IGNORED) & set(swept.get("experiment", ())):
        if any(f"experiment={name}" in words and trains(words) for words in jobs):
            assert IGNORED[name] in sweep.warning
    if wanted := needs(next(filter(None, map(trains, jobs)))):
        assert sweep.request["array"].startswith(f"0-{len(jobs) - 1}%")
        assert wanted == {key: sweep.request.get(key) for key in wanted}
        return
    for number, words in enumerate(jobs):
        assert without_mark(sweep.starts.get(number)) == without_mark(trains(words)), words
    folders = [job.folder for job in sweep.starts.values()]
    assert len(set(folders)) == len(folders)
