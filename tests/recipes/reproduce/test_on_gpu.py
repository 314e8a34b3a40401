"""The settings and the number of runs that ``--launch simulated`` chooses, on machines with made-up cards."""

import os
from types import SimpleNamespace

import pytest
import torch
from omegaconf import OmegaConf

from recipes.configuration.composition import settings_of
from recipes.configuration.paper import departures
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import table_named
from recipes.launching.jobs import Job, composed
from recipes.reproduce.launchers import Simulated, fitted
from recipes.reproduce.on_gpu import FAST_SETTINGS, runs_at_a_time
from recipes.storage.run_folder import CONFIG

ROW = "experiment=cifar10/local_sgd"


@pytest.fixture
def cards(monkeypatch):
    def install(count=1, capability=(9, 0), memory_gb=140, cores=16):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
        monkeypatch.setattr(
            torch.cuda, "get_device_properties", lambda _: SimpleNamespace(total_memory=memory_gb * 1e9)
        )
        monkeypatch.setattr(os, "process_cpu_count", lambda: cores)

    install()
    return install


def words_of(folder, *given):
    return *given, *fitted(Simulated("auto").overrides, given, folder / "row")


def chosen(folder, *given):
    words = words_of(folder, *given)[len(given) :]
    return {key for key, word in FAST_SETTINGS.items() if word in words}


def test_a_gpu_takes_all_fast_settings_and_the_run_still_stands_for_the_papers_row(cards, tmp_path):
    settings = settings_of(words_of(tmp_path, ROW))
    assert settings["trainer.precision"] == "bf16-mixed"
    assert all(settings[key] for key in FAST_SETTINGS)
    assert departures("cifar10/local_sgd", settings, 32) == []


@pytest.mark.parametrize(
    ("given", "left_out"),
    [
        ("trainer.precision=32-true", {"trainer.precision"}),
        ("trainer.precision=16-mixed", {"trainer.precision", "model.capture"}),
        ("model.compile=reduce-overhead", {"model.compile", "model.capture"}),
        ("trainer.gradient_clip_val=1.0", {"optimizer.fused"}),
        ("trainer.deterministic=true", {"trainer.benchmark"}),
        ("trainer.accelerator=cpu", {*FAST_SETTINGS}),
        ("model.network._target_=torchvision.models.resnet18", {*FAST_SETTINGS}),
    ],
)
def test_the_users_settings_come_first(cards, given, left_out, tmp_path):
    assert chosen(tmp_path, ROW, given) == FAST_SETTINGS.keys() - left_out


def test_small_experiments_and_machines_without_a_recent_gpu_keep_their_settings(cards, tmp_path):
    assert not chosen(tmp_path, "experiment=digits/slowmo")
    for machine in {"count": 0}, {"capability": (7, 5)}:
        cards(**machine)
        assert not chosen(tmp_path, ROW)


@pytest.mark.parametrize(("gpus", "had"), [(1, []), (0, [*FAST_SETTINGS])])
def test_a_table_keeps_the_choice_of_its_first_runs(cards, gpus, had, tmp_path):
    cards(gpus)
    run = tmp_path / "other_row" / "seed_1"
    run.mkdir(parents=True)
    words = ROW, "trainer=simulated", *map(FAST_SETTINGS.get, had)
    OmegaConf.save(resolved(composed(Job("run", run, words))), run / CONFIG)
    assert chosen(tmp_path, ROW) == {*had}


@pytest.mark.parametrize(
    ("machine", "given", "expected"),
    [
        ({}, (), 2),
        ({"count": 2}, (), 4),
        ({"count": 4}, (), 5),
        ({"memory_gb": 24}, (), 1),
        ({"cores": 1}, (), 1),
        ({}, ("data.batch_size=1024",), None),
        ({}, ("model.capture=false",), None),
    ],
)
def test_runs_share_a_card_if_memory_and_cores_suffice(cards, machine, given, expected, tmp_path):
    cards(**machine)
    jobs = [Job("run", tmp_path, words_of(tmp_path, ROW, *given))] * 5
    assert runs_at_a_time(table_named("cifar10").cost, jobs) == expected
