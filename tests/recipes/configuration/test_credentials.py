"""A credential that is typed or written in a file reaches its module, and nothing that is meant for others."""

import json
import os
import time

import pytest
import torch
from omegaconf import OmegaConf

from recipes.configuration import credentials, environment
from recipes.configuration.composition import compose_run
from recipes.configuration.settings import differing, flattened, settings
from recipes.configuration.simulated import resolved
from recipes.evaluate import load_model
from recipes.images import Digits, ImageClassifier
from recipes.report.__main__ import main as report
from recipes.storage.record import FILE, Record
from recipes.training import job
from recipes.training.hyperparameters import concealed
from tests.recipes.outputs import files_with
from tests.recipes.small_runs import TINY, command, finish
from tests.recipes.tracking.wandb_server import WandbServer

KEY = "madeup0123456789abcdef01"

OWN = f"data._target_={__name__}.Private"


class Private(Digits):
    def __init__(self, api_key=KEY, password=None, url=None, options=None, **settings):
        super().__init__(**settings)
        assert api_key.startswith(KEY)
        self.save_hyperparameters("api_key", "password", "url", "options")


@pytest.fixture(autouse=True)
def forgetting(monkeypatch):
    for name in ("_secrets", "_credentials"):
        monkeypatch.setattr(environment, name, {})
    monkeypatch.setattr(environment, "typed", set())


def configured(folder, *overrides):
    return resolved(compose_run([*TINY, OWN, "trainer.max_epochs=2", *overrides], folder))


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        *((name, "short", "***") for name in ("api_key", "apiKey", "hf_token", "client_secret", "db_password")),
        *((name, KEY, "***") for name in ("token", "key", "openai_key")),
        ("mail_key", f"SG.{KEY}/{KEY}", "***"),
        ("password", 1234, "***"),
        ("url", "postgres://me:word@host/word", "postgres://me:***@host/word"),
        ("url", f"https://{KEY}@host/repo.git", "https://***@host/repo.git"),
        ("url", f"https://host/?split=train&token={KEY}&n=1", "https://host/?split=train&token=***&n=1"),
        ("connection", "Server=db;Password=word;User=me", "Server=db;Password=***;User=me"),
    ],
)
def test_a_credential_is_masked_in_values_and_in_overrides(name, value, shown):
    assert credentials.masked({"data": {name: [value]}}) == {"data": {name: [shown]}}
    assert credentials.masked_words([f"+data.{name}={value}"]) == [f"+data.{name}={shown}"]
    once = credentials.masked_settings({f"data.{name}": value})
    assert once[f"data.{name}"].partition(" #")[0] == shown
    assert credentials.masked_settings(once) == once


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("tokenizer", "meta-llama/Llama-3.1-8B-Instruct"),
        ("max_tokens", 4096),
        ("sort_key", "length"),
        ("label_key", "sentiment_coarse_grained"),
        ("pad_token", "<|reserved_special_token_250|>"),
        ("s3_key", "shards/0123456789abcdef0123.tar"),
        ("cache_key", "9e107d9d372bb6826bd81d3542a419d6"),
        ("image_key", "superCategoryLabelsV2"),
        ("secret", 32),
        ("password", 3),  # the number of a class
        ("secret_column", "answer"),
        ("use_auth_token", True),
        ("password_file", "passwords"),
        ("credentials", "~/account.json"),
        ("prompt", "Guess the secret: it is a word."),
        ("repository", "ssh://git@host/repo"),
        ("api_key", "${oc.env:HUB_API_KEY}"),
        ("url", "s3://me:${oc.env:DB_PASSWORD}@host?api_key=${oc.env:HUB_API_KEY}"),
    ],
)
def test_other_settings_stay_as_they_are(name, value):
    assert credentials.masked_settings({f"data.{name}": value}) == {f"data.{name}": value}
    assert credentials.masked_words([f"data.{name}={value}"]) == [f"data.{name}={value}"]


def test_a_key_is_masked_in_a_mapping_and_wherever_else_a_command_repeats_it():
    words = ["data.options={user:me, password: word}", f"header='Bearer {KEY}'", f"--sbatch=--export=ALL,API_KEY={KEY}"]
    shown = ["data.options={user:me, password: ***}", "header='Bearer ***'", "--sbatch=--export=ALL,API_KEY=***"]
    assert credentials.masked_words(words) == shown


@pytest.mark.parametrize("text", ["a" * 100_000, "key=" * 25_000, "://" * 30_000, "a-" * 50_000], ids=len)
def test_a_strangers_long_text_takes_no_quadratic_time(text):
    start = time.process_time()
    credentials.masked_settings({"data.token": text, "data.other": text})
    assert time.process_time() - start < 10


def test_another_key_makes_another_run_and_a_password_gets_no_hash(tmp_path):
    def of(*words):
        return settings(OmegaConf.to_container(configured(tmp_path, *words)))

    first = of(f"+data.api_key={KEY}", "+data.password=first")
    assert differing(first, of(f"+data.api_key={KEY}2", "+data.password=second")) == ["data.api_key"]
    assert first["data.password"] == "***"


@pytest.mark.processes
def test_a_sweep_its_report_and_wandb_get_no_typed_key(tmp_path, monkeypatch):
    received = []
    respond = WandbServer.respond
    monkeypatch.setattr(WandbServer, "respond", lambda *request: received.append(request[2]) or respond(*request))
    words = [OWN, f"+data.api_key={KEY}1,{KEY}2", "+data.password=sesame", "+data.url='https://hub/${data.api_key}'"]
    words += ["logger=[wandb,tensorboard]", "callbacks=average", "trainer.max_epochs=1", "hydra.sweep.dir=sweep"]
    with WandbServer() as server:
        variables = server.environment(tmp_path) | {"LOCAL_RANK": "0"}
        code, output = finish(command("train", tmp_path, "--multirun", *TINY, *words, **variables))
    assert code == 0, output
    report([str(tmp_path / "sweep")])
    assert len((tmp_path / "sweep/report/table.csv").read_text().splitlines()) == 1 + 2
    own = {"resolved_config.yaml", "config.yaml", "hydra.yaml", "overrides.yaml", "multirun.yaml"}
    for text in (KEY, "sesame"):
        assert {str(path) for path in files_with(text, tmp_path) if path.name not in own} == set()
        assert not [body for body in received if text.encode() in body]
    assert any(b"data.api_key=***" in body for body in received)


@pytest.mark.parametrize("is_spelled_out", [False, True], ids=["today", "as up to 0.18"])
def test_a_run_with_a_typed_key_resumes_and_is_loaded_from_its_own_folder(is_spelled_out, tmp_path, monkeypatch):
    words, step = (f"+data.api_key={KEY}", "callbacks=checkpoint"), ImageClassifier.training_step
    with monkeypatch.context() as patch:
        patch.setattr(ImageClassifier, "training_step", lambda m, *a: step(m, *a) if m.global_step < 5 else 1 / 0)
        with pytest.raises(ZeroDivisionError):
            job.run(configured(tmp_path, *words))
    if is_spelled_out:
        checkpoint = torch.load(path := tmp_path / "checkpoints/last.ckpt")
        checkpoint["run_settings"]["settings"]["data.api_key"] = KEY
        checkpoint["run_settings"]["command"]["arguments"] += words
        torch.save(checkpoint, path)
    record = job.run(configured(tmp_path, *words))
    assert (record.parts, record.steps) == ([], 8)
    assert "Resuming from" in (tmp_path / "train.log").read_text()
    assert [path.name for path in files_with(KEY, tmp_path)] == ["resolved_config.yaml"]
    assert isinstance(load_model(tmp_path, trust_code=True), ImageClassifier)


def test_a_result_that_spells_a_key_out_is_read_as_one_that_masks_it(tmp_path):
    config = configured(tmp_path, f"+data.api_key={KEY}", "trainer.max_epochs=1")
    record = job.run(config)
    saved = json.loads((tmp_path / FILE).read_text())
    saved["overrides"] = list(config.run.overrides)
    saved["settings"] |= {key: value for key, value in flattened(OmegaConf.to_container(config)) if value == KEY}
    saved["parts"] = [{"step": 1, "settings": saved["settings"], "arguments": saved["overrides"]}]
    (tmp_path / FILE).write_text(json.dumps(saved))
    read = Record.read(tmp_path)
    assert (read.settings, read.overrides) == (record.settings, record.overrides)
    assert KEY not in repr(read)


def test_of_a_modules_arguments_only_the_configured_credentials_are_masked(tmp_path):
    configured(tmp_path, "+data.password=123456", "+data.options.password=postgres")
    vocabulary, login = {"password": 20786, "secret": 3595}, {"user": "postgres", "password": "postgres"}
    arguments = {"password": 123456, "vocabulary": vocabulary, "login": OmegaConf.create(login)}
    assert concealed(arguments) == {"password": "***", "vocabulary": vocabulary, "login": login | {"password": "***"}}


def test_a_folder_that_is_named_after_a_typed_key_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"would hold a credential: .*api_key=\*\*\*"):
        configured(tmp_path / f"data.api_key={KEY}", f"+data.api_key={KEY}")
    assert not os.listdir(tmp_path)
