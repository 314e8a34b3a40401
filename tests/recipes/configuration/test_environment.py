"""A value from ``${oc.env:...}`` reaches the module that asks for it, and nothing that is written or uploaded."""

import logging
import os
import subprocess
from secrets import token_hex

import pytest
from omegaconf import DictConfig, OmegaConf

from recipes.configuration import environment
from recipes.configuration.composition import compose_run
from recipes.configuration.settings import differing, settings
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import compose_train
from recipes.images import Digits, ImageClassifier
from recipes.launching import sweeps
from recipes.report.runs import find, group
from recipes.storage.record import Record
from recipes.training import job
from tests.recipes import fake_slurm
from tests.recipes.launching.starts import start
from tests.recipes.outputs import files_with
from tests.recipes.small_runs import TINY, command, finish
from tests.recipes.tracking.wandb_server import WandbServer

OWN = f"data._target_={__name__}.Remote"

KEY, LANGUAGE = "+data.key=${oc.env:HUB_API_KEY}", "+data.language=${oc.env:CORPUS}"


class Client:
    def __init__(self, header):
        self.header = header


class Remote(Digits):
    """Is as careless with its key as a project's module may be."""

    def __init__(self, key=None, language=None, client=None, options=None, **settings):
        super().__init__(**settings)
        self.save_hyperparameters("key", "language", "client", "options")

    def setup(self, stage):
        assert self.hparams.key in (None, os.environ["HUB_API_KEY"])
        print(f"Fetching with {self.hparams.key}")
        logging.getLogger(__name__).warning("Retrying with %s", self.hparams.key)
        super().setup(stage)


@pytest.fixture
def key(monkeypatch):
    for name in ("_secrets", "_credentials"):
        monkeypatch.setattr(environment, name, {})
    monkeypatch.setattr(environment, "typed", set())
    monkeypatch.setenv("HUB_API_KEY", f"k{token_hex(12)}")
    return os.environ["HUB_API_KEY"]


def train(folder, *overrides):
    return job.run(resolved(compose_run([*TINY, OWN, "trainer.max_epochs=2", *overrides], folder)))


def settings_of(*overrides, folder):
    return settings(OmegaConf.to_container(resolved(compose_run([OWN, *overrides], folder))))


@pytest.mark.parametrize(
    ("written", "variable", "kept"),
    [
        ("${oc.env:V}", "text", "${oc.env:V}"),
        ("${oc.env:V}", "123456", "${oc.env:V}"),
        ("${oc.env:V}", "/Zm9v/YmFy", "${oc.env:V}"),
        ("${hops.second}", "text", "${oc.env:V}"),
        ("https://${hops.host}/?key=${..hops.second}", "text", "https://hub/?key=${oc.env:V}"),
        ("${oc.env:UNSET_HERE,${oc.env:V}}", "text", "${oc.env:V}"),
        ("${oc.decode:${hops.first}}", "'quoted text'", "${oc.decode:${oc.env:V}}"),
        ("${oc.decode:${hops.first}}", "{user: text}", "${oc.decode:${oc.env:V}}"),
        ("${oc.create:{user: ${oc.env:V}}}", "text", "${oc.create:{user: ${oc.env:V}}}"),
        ("${hops}", "text", {"first": "${oc.env:V}", "second": "${oc.env:V}", "host": "hub"}),
        (["a", {"b": "${oc.env:V}"}], "text", ["a", {"b": "${oc.env:V}"}]),
        ("${sizes.${oc.env:V}}", "small", {"name": "small net"}),
        ("${oc.decode:${oc.env:V}}", "[0.5, true]", [0.5, True]),
        ("${oc.env:UNSET_HERE,default}", "text", "default"),
        ("${oc.env:V}/to/be/downloaded", "/usr", "/usr/to/be/downloaded"),
    ],
)
def test_text_stays_an_expression_of_the_same_value_and_numbers_and_paths_do_not(written, variable, kept, monkeypatch):
    monkeypatch.setenv("V", variable)
    hops = {"first": "${oc.env:V}", "second": "${.first}", "host": "hub"}
    config = DictConfig({"hops": hops, "sizes": {"small": {"name": "small net"}}, "data": {"value": written}})
    plain = environment.with_expressions(config)
    assert plain["data"] == {"value": kept}
    assert OmegaConf.to_container(DictConfig(plain), resolve=True) == OmegaConf.to_container(config, resolve=True)


def test_a_url_of_data_is_no_path(key, tmp_path):
    words = ["data=mnist", "data.root=s3://user:${oc.env:HUB_API_KEY}@bucket/mnist"]
    config = resolved(compose_run(words, tmp_path))
    assert key in config.data.root
    assert key not in OmegaConf.to_yaml(config)


@pytest.mark.processes
def test_a_sweep_its_report_and_wandb_get_no_key(key, tmp_path, monkeypatch):
    received = []
    respond = WandbServer.respond
    monkeypatch.setattr(WandbServer, "respond", lambda *request: received.append(request[2]) or respond(*request))
    words = [OWN, "+hop=${oc.env:HUB_API_KEY}", "+data.key=${hop}", "+data.language=en,'de ${hop}'"]
    words += ["+data._convert_=none", "+data.options.url='https://hub/${hop}'"]
    words += [f"+data.client={{_target_:{__name__}.Client,header:${{hop}}}}"]
    words += ["logger=[wandb,tensorboard]", "callbacks=average", "trainer.max_epochs=1", "hydra.sweep.dir=sweep"]
    with WandbServer() as server:
        variables = server.environment(tmp_path) | {"LOCAL_RANK": "0"}
        code, output = finish(command("train", tmp_path, "--multirun", *TINY, *words, **variables))
    assert code == 0, output
    code, report = finish(command("report", tmp_path, "sweep"))
    assert code == 0, report
    assert not files_with(key, tmp_path)
    assert key not in output + report
    assert not [body for body in received if key.encode() in body]
    assert any(b"Fetching with ${oc.env:HUB_API_KEY}" in body for body in received)
    names = {path.name for path in files_with("${oc.env:HUB_API_KEY}", tmp_path)}
    assert names >= {"resolved_config.yaml", "hparams.yaml", "result.json", "last.ckpt", "epoch_000.ckpt", "train.log"}


def test_a_run_resumes_under_a_rotated_key_and_joins_the_seeds_of_the_old_one(key, tmp_path, monkeypatch):
    train(tmp_path / "1", KEY, "callbacks=checkpoint")
    step, words = ImageClassifier.training_step, (KEY, "callbacks=checkpoint", "seed=2")
    with monkeypatch.context() as patch:
        patch.setattr(ImageClassifier, "training_step", lambda m, *a: step(m, *a) if m.global_step < 5 else 1 / 0)
        with pytest.raises(ZeroDivisionError):
            train(tmp_path / "2", *words)
    monkeypatch.setenv("HUB_API_KEY", "a rotated key")
    assert train(tmp_path / "2", *words).parts == []
    assert "Resuming from" in (tmp_path / "2/train.log").read_text()
    (problem,), _ = group(find([tmp_path])[0])
    assert [list(each.values) for each in problem.groups] == [[1, 2]]
    assert not files_with(key, tmp_path) + files_with("a rotated key", tmp_path)


def test_runs_that_differ_in_another_variable_stay_apart(key, tmp_path, monkeypatch):
    for seed, corpus in enumerate(["tatoeba_en", "tatoeba_de", "tatoeba_en"]):
        monkeypatch.setenv("CORPUS", corpus)
        train(tmp_path / str(seed), KEY, LANGUAGE, f"seed={seed}", "trainer.max_epochs=1")
    (problem,), _ = group(find([tmp_path])[0])
    assert sorted(list(each.values) for each in problem.groups) == [[0, 2], [1]]
    assert differing(Record.read(tmp_path / "0").settings, Record.read(tmp_path / "1").settings) == ["data.language"]
    assert not files_with("tatoeba", tmp_path)


def test_a_run_that_has_written_its_variables_out_is_the_same_run(key, tmp_path, monkeypatch):
    monkeypatch.setenv("CORPUS", "en")
    wanted = settings_of(KEY, LANGUAGE, folder=tmp_path)
    assert not differing(wanted | {"data.key": "an old key", "data.language": "en"}, wanted)
    assert differing(wanted | {"data.language": "de"}, wanted) == ["data.language"]


def test_only_the_credential_in_a_text_is_left_out_of_the_comparison(key, tmp_path, monkeypatch):
    def url(corpus, key):
        monkeypatch.setenv("CORPUS", corpus)
        monkeypatch.setenv("HUB_API_KEY", key)
        return settings_of("+data.key='${oc.env:CORPUS}?${oc.env:HUB_API_KEY}'", folder=tmp_path)["data.key"]

    assert url("en", "first key") == url("en", "second key") != url("de", "first key")


def test_a_slurm_script_reads_the_variable_when_it_runs(key, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fake_slurm.install(tmp_path)
    setup = """hydra.launcher.setup=['echo ${data.key}',"echo 'a ${oc.env:HUB_API_KEY}'"]"""
    config = compose_train(["hydra/launcher=slurm", OWN, KEY, setup])
    sweeps.Sweep().on_multirun_start(config)
    script = "\n".join(config.hydra.launcher.setup)
    assert key not in script + OmegaConf.to_yaml(config)
    assert subprocess.run(["sh", "-c", script], capture_output=True, text=True).stdout == f"{key}\na {key}\n"


def test_a_sweep_whose_folders_would_be_named_after_a_key_is_refused_before_it_makes_them(key, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = compose_train([OWN, KEY, "hydra.sweep.subdir=${data.key}"])
    with pytest.raises(SystemExit, match="would hold a credential") as refusal:
        sweeps.Sweep().on_multirun_start(config)
    assert key not in str(refusal.value)
    assert not list(tmp_path.rglob(f"*{key}*"))


@pytest.mark.parametrize(
    ("name", "value", "setting", "is_compared"),
    [
        ("LABEL_KEY", "sentiment_coarse_grained", "language", True),
        ("S3_KEY", "0123456789abcdef0123", "language", True),
        ("START_TOKEN", "<|reserved_special_token_0|>", "language", True),
        ("HF_TOKEN", "hf_madeup", "language", False),
        ("SERVICE_TOKEN", "0123456789abcdef0123", "language", False),
        ("SERVICE_KEY", "0123456789abcdef0123", "options.api_key", False),
    ],
)
def test_only_what_is_certainly_a_credential_may_change(name, value, setting, is_compared, key, tmp_path, monkeypatch):
    found = []
    for text in (value, f"{value}2"):
        monkeypatch.setenv(name, text)
        found.append(settings_of(f"+data.{setting}=${{oc.env:{name}}}", folder=tmp_path))
    assert bool(differing(*found)) == is_compared
    assert value not in repr(found)
    assert not differing(found[0] | {f"data.{setting}": f"${{oc.env:{name}}}"}, found[0])  # a run without the hash


@pytest.mark.parametrize("setting", ["data.root", "data.language", "ckpt_path"])
def test_a_local_path_with_a_credential_stays_an_expression(setting, key, tmp_path):
    config = resolved(compose_run([OWN, f"++{setting}='{tmp_path}/db?key=${{oc.env:HUB_API_KEY}}'"], tmp_path))
    assert OmegaConf.select(config, setting) == f"{tmp_path}/db?key={key}"
    assert key not in OmegaConf.to_yaml(config)


@pytest.mark.parametrize("mode", [[], ["--multirun"]])
def test_hydra_saves_no_credential_of_env_copy(mode, key, tmp_path, monkeypatch):
    monkeypatch.setenv("CORPUS", "tatoeba")
    folders = [f"hydra.{section}.dir={tmp_path}" for section in ("run", "sweep")]
    assert start(*mode, "hydra.job.env_copy=[HUB_API_KEY,CORPUS]", *folders).starts
    assert files_with("CORPUS: tatoeba", tmp_path)
    assert not files_with(key, tmp_path)


@pytest.mark.parametrize(
    "option", ["+hydra.launcher.additional_parameters.export='ALL,K={}'", "hydra.launcher.comment={}"]
)
def test_an_option_of_sbatch_with_a_credential_is_refused(option, key):
    outcome = start("--multirun", "hydra/launcher=slurm", option.format("${oc.env:HUB_API_KEY}"))
    assert "would write the value of HUB_API_KEY" in outcome.output
    assert key not in outcome.output
    assert not outcome.script


def test_a_long_key_of_words_is_kept_off_the_console(key, tmp_path, monkeypatch):
    monkeypatch.setenv("SERVICE_KEY", "made-up-of-plain-words")
    settings_of("+data.language=${oc.env:SERVICE_KEY}", folder=tmp_path)
    assert environment.redacted("with made-up-of-plain-words", only_credentials=True) == "with ${oc.env:SERVICE_KEY}"
