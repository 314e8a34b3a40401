"""What a sweep finds before its first job: which jobs still train, what it submits, and that its advice works."""

import re
import shlex
from importlib.util import find_spec

import pytest

from recipes.launching.sweep_grid import SAMPLE, sample
from tests.recipes.launching import starts
from tests.recipes.launching.starts import start

pytestmark = pytest.mark.skipif(not (find_spec("optuna") and find_spec("submitit")), reason="needs the sweeps extra")

SLURM = "hydra/launcher=slurm"
SEARCH = "hydra/sweeper=optuna hydra.sweeper.n_trials=1"
VALIDATED = f"{SEARCH} metric=val/accuracy data.held_out=0.1"
OVERLAPS = "++strategy.algorithm.overlap=0,2"


def sweep(words, **options):
    return start("--multirun", *words.split(), **options)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("words", "trained", "warning"),
    [
        (f"strategy.algorithm.sync_every=1,4 {OVERLAPS}", [0, 2, 3], r"sync_every=1 \S+overlap=2 will fail"),
        slow(f"strategy.algorithm.sync_every=4,1 {OVERLAPS}", [0, 1, 2], r"sync_every=1 \S+overlap=2 will fail"),
        ("strategy.algorithm.sync_every=0,2 hydra.sweeper.max_batch_size=1", [1], "sync_every=0 will fail"),
        ("strategy=ddp,slowmo ++strategy.algorithm.sync_every=6", [1], "ddp will fail. strategy.algorithm is not"),
        ("experiment=callback,digits/sgp", [0, 1], "callback will train without hydra.callbacks.mark"),
        slow("experiment=optuna,digits/sgp", [0, 1], "optuna will train without hydra/sweeper=optuna"),
        slow("experiment=digits/tau_sweep,digits/sgp", [0, 1], "tau_sweep will train without the sweep over strategy"),
        slow("experiment=absent_on_cluster,digits/sgp", [1], "absent_on_cluster will fail. There is no data"),
        slow("experiment=bucket,digits/sgp", [1], "bucket will fail. hydra.sweep.dir=memory://bucket is a URL"),
        slow("trainer.num_nodes=2,1", [1], "trainer.num_nodes=2 needs a launcher on each node"),
        slow("strategy=glob([sgp,nothing*])", [0], r"strategy=glob\(nothing\*\) matches nothing"),
        (f"{VALIDATED} seed=1,2", [0], "The search tunes the seed"),
        ("experiment=folds optimizer=glob(adam*)", [0, 1], "^$"),
        (f"model.network._target_={starts.__name__}.network_with_real_tensors", [0], "^$"),
    ],
)
def test_a_finding_is_one_warning_and_the_other_jobs_train(words, trained, warning):
    outcome = sweep(words)
    assert list(outcome.starts) == trained, outcome.output
    assert re.search(warning, outcome.warning), outcome.output


def test_a_sweep_in_batches_fails_at_its_end_if_a_job_has_failed():
    outcome = sweep("strategy.algorithm.sync_every=0,2 hydra.sweeper.max_batch_size=1")
    assert "\n1\n\n1 job failed:\n#0 strategy.algorithm.sync_every=0\n" in outcome.output  # after the exit code


def test_the_sample_of_a_large_sweep_has_every_value_and_combination_of_files_in_any_order():
    axes = {key: [f"{key}={value}" for value in range(count)] for key, count in zip("abcd", (2, 3, 20, 7), strict=True)}
    jobs = sample(axes, "ab")
    assert jobs == sample({key: words[::-1] for key, words in axes.items()}, "ab")
    assert len(jobs) <= SAMPLE
    assert {word for job in jobs for word in job} == {word for words in axes.values() for word in words}
    assert len({job[:2] for job in jobs}) == 2 * 3


# SLURM ----------------------------------------------------------------------------------------------------------------


def test_a_projects_data_are_prepared_once_on_the_submitting_machine():
    outcome = sweep(f"{SLURM} experiment=folds data.fold=range(3)")
    assert outcome.request
    assert outcome.prepared == ["0"]


@pytest.mark.parametrize(("launcher", "verdict"), [(SLURM, "cannot be checked here"), slow("", "would fail")])
def test_a_package_that_only_the_submitting_machine_may_lack_is_no_verdict(launcher, verdict):
    outcome = sweep(f"{launcher} experiment=folds +data.needs=only_on_nodes")
    assert f"The job {verdict}" in outcome.output
    assert bool(outcome.request) == bool(launcher)


@pytest.mark.parametrize(
    ("words", "option", "value", "warning"),
    [
        ("experiment=small,large", "mem", "32GB", "all get hydra.launcher.mem_gb=32"),
        slow(f"{SLURM} strategy.algorithm.sync_every=0,6", "array", "0-1%2", "sync_every=0 will fail"),
        (f"{SLURM} trainer=multi_node hydra.launcher.gres=gpu:1", "gres", "gpu:1", "requests 1 of the 8 GPUs"),
        slow(f"{SLURM} seed=1,2 +hydra.launcher.additional_parameters.comment=s${{seed}}", "comment", "s1", "^$"),
    ],
)
def test_a_sweep_is_submitted_with_a_warning_unless_its_machines_are_wrong(words, option, value, warning):
    outcome = sweep(words)
    assert outcome.request[option] == value
    assert re.search(warning, outcome.warning), outcome.output


@pytest.mark.parametrize(
    "key", ["hydra.launcher.name", "+hydra.launcher.additional_parameters.mail-user", slow("hydra.sweep.dir")]
)
def test_a_value_of_two_lines_never_reaches_the_script(key):
    outcome = start("--multirun", SLURM, f"{key}='first\ntouch second'")
    assert re.search(r"hydra\.launcher\.\S+first\\ntouch second\S* has a line break", outcome.output), outcome.output
    assert not outcome.script


def test_a_users_setup_comes_between_the_lines_that_every_job_needs():
    script = start("--multirun", SLURM, "hydra.launcher.setup=['module load cuda']").script
    order = "export SRUN_CPUS_PER_TASK=.*export WANDB_RUN_GROUP=.*module load cuda.*export PYTHONPATH="
    assert re.search(f"{order}.*export PYTHONSAFEPATH=.*EXPORT_ENV=ALL", script, re.S), script


def test_a_limit_of_queued_jobs_is_explained_and_the_advice_keeps_within_it():
    sbatch = "grep -q array=0-2 script && echo sbatch: error: QOSMaxSubmitJobPerUserLimit >&2; exit 1"
    refused = sweep(f"{SLURM} seed=1,2,3", sbatch=sbatch).output
    assert "Traceback" not in refused
    advice = re.search(r"sbatch has refused 3 jobs.*MaxSubmitJobs.* Add (\S+)=N,", refused)[1]
    assert sweep(f"{SLURM} seed=1,2,3 {advice}=2", sbatch=sbatch).request["array"] == "0-1%2"


# Advice ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kept", "mistaken", "advice"),
    [
        (SEARCH, "", r"Set (metric=\S+ data.held_out=0.1)\."),
        slow(f"{SEARCH} data.held_out=0.1 metric=val/loss", "", r"Set (mode=min)\."),
        slow(VALIDATED, "hydra.sweeper.direction=minimize", r"Set (hydra.sweeper.direction=\w+),"),
        slow("", "experiment=glob(text/l*)", r"List them instead: (\S+)"),
        ("experiment=long,short", "", r"or add (\S+)\."),
        slow(f"{SLURM} seed=range(5)", "", r"Add (hydra.sweeper.max_batch_size=\d+),"),
        slow(f"{VALIDATED} {SLURM} hydra.sweeper.n_trials=5", "hydra.sweeper.n_jobs=5", r"Add (\S+n_jobs=\d+),"),
        slow(f"{SLURM} experiment=cifar10/sgp", "", r"add (check_data=in_job)\."),
        slow("trainer.num_nodes=2", "", r"\((trainer=simulated)\)"),
    ],
)
def test_a_refused_sweep_starts_with_the_overrides_that_its_message_advises(kept, mistaken, advice):
    refused = sweep(f"{kept} {mistaken}")
    assert not refused.has_jobs
    assert not refused.request
    advised = sweep(f"{kept} {re.search(advice, refused.output)[1]}")
    assert advised.starts or advised.request, advised.output
    assert "will fail" not in advised.warning


@pytest.mark.slow
def test_jobs_with_one_folder_train_with_the_interpolation_that_is_advised():
    words = "optimizer.lr=0.1,0.2 hydra.sweep.subdir=seed_${seed}"
    advice = re.search(r"Add (\S+) to hydra.sweep.subdir", sweep(words).output)[1]
    assert len({job.folder for job in sweep(words + advice).starts.values()}) == 2


@pytest.mark.slow
def test_names_that_look_like_numbers_train_in_the_quotes_that_are_advised():
    (example,) = shlex.split(re.search(r"Quote the names, as in (.*)\.", sweep("experiment=2024,1e-3").output)[1])
    assert len(sweep(example.replace("'1'", "'2024'")).starts) == 2


def test_a_file_that_lacks_a_swept_key_trains_in_the_command_that_is_advised():
    refused = sweep("experiment=digits/slowmo,digits/ddp strategy.algorithm.sync_every=6").output
    job = re.search(
        r"the job with (\S+)\. It has no strategy.algorithm.sync_every.* its own, without that key", refused
    )
    assert "+strategy" not in refused
    assert start(job[1]).starts
