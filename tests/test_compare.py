"""A comparison on the user's own model: it measures, estimates, and says what to use."""

import logging
import re
import sys
from math import log2
from statistics import fmean
from types import SimpleNamespace

import lightning as L
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_slowmo import IsoLoCo, LocalSGD, SlowMo
from lightning_slowmo.commands.progress_bar import LIGHTNING_LOGGERS
from lightning_slowmo.compare import Comparison, Result, Watch, compare, main
from lightning_slowmo.costs.model import INITIAL_WINDOW


class Regression(L.LightningModule):
    """Learns y = x, one worker as fast as eight."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(64, 64)

    def training_step(self, batch, _):
        return nn.functional.mse_loss(self.net(batch[0]), batch[0])

    def validation_step(self, batch, _):
        self.log("val_loss", nn.functional.mse_loss(self.net(batch[0]), batch[0]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def make():
    data = TensorDataset(torch.randn(256, 64, generator=torch.Generator().manual_seed(0)))
    return Regression(), (DataLoader(data, 8, shuffle=True), DataLoader(data, 256))


def test_trains_copies_counts_bytes_and_estimates_the_time_on_the_link(monkeypatch):
    monkeypatch.setattr(Watch, "step", 1.0)  # also where the machine is busy
    module, data = make()
    before = module.net.weight.clone()
    options = {"workers": 4, "steps": 20, "seeds": 1, "bandwidth": 1e6, "latency": 1e-6, "step_seconds": 0.01}
    found = compare(module, data, {"every 5": LocalSGD(5)}, **options, enable_progress_bar=False)
    assert torch.equal(module.net.weight, before)
    ddp, local = found.results["ddp"], found.results["every 5"]
    assert list(ddp.curve) == list(local.curve) == list(range(2, 21, 2))
    assert ddp.value < ddp.curve[2]
    model = 1.5 * 4 * 4160 / 1e6  # a ring of four
    assert ddp.megabytes == pytest.approx(20 * model, rel=0.1)
    assert local.megabytes == pytest.approx(12 * model, rel=0.1)  # 4 syncs, and 8 validations between two of them
    assert 3 * ddp.minutes == pytest.approx(0.01 + 8 * model, rel=0.1)
    assert 3 * local.minutes == pytest.approx(0.01 + 8 * model * 12 / 20, rel=0.1)


def test_counts_the_time_that_an_algorithm_computes_at_its_syncs(monkeypatch):
    """Each reading advances the clock by 10 ms, and each orthogonalization by 300 ms."""
    spent = []

    def read_clock():
        spent.append(0.01)
        return sum(spent)

    monkeypatch.setattr(sys.modules[Watch.__module__], "time", SimpleNamespace(perf_counter=read_clock))
    monkeypatch.setattr("lightning_slowmo.algorithms.iso_loco.orthogonalize_gradients", lambda *_: spent.append(0.3))
    module, data = make()
    algorithms = {"quick": LocalSGD(2), "slow": IsoLoCo(2)}
    options = {"workers": 2, "steps": 20, "seeds": 1, "bandwidth": 1e12, "latency": 1e-9, "step_seconds": 0.03}
    found = compare(module, data, algorithms, **options, enable_progress_bar=False)
    assert found.results["slow"].minutes > 3 * found.results["quick"].minutes


@pytest.mark.parametrize(
    ("mode", "near", "fast", "best", "advice"),
    [
        ("min", [1.005], [1.2], "near", "Use near"),
        ("min", [1.02], [0.9], "fast", "Use fast"),
        ("max", [0.995], [0.8], "near", "Use near"),
        ("max", [0.98], [0.8], "ddp", "Stay with ddp"),
        (
            "min",
            [1.0, 1.001, 0.999],
            [1.0, 1.03, 0.98],
            "near",
            "fast is faster, and may be as good: compare with more",
        ),
        (
            "min",
            [1.0, 1.02, 0.97],
            [1.0, 1.03, 0.98],
            "fast",
            "Begin with fast: 10.0 times .* undecided after 10 steps",
        ),
        ("min", [1.0, 1.001, 0.999], [1.03, 1.04, 1.05], "near", "Use near"),
        ("min", [1.03, 1.04, 1.05], [1.03, 1.04, 1.05], "ddp", "Stay with ddp"),
    ],
)
def test_the_advice_is_the_fastest_strategy_as_accurate_as_ddp_and_names_undecided_ones(mode, near, fast, best, advice):
    ends = {"ddp": (1.0, [1.0] * len(near)), "near": (0.5, near), "fast": (0.1, fast)}
    results = {name: Result({10: fmean(values)}, 1.0, minutes, values) for name, (minutes, values) in ends.items()}
    found = Comparison("val", mode, results)
    assert found.best == best
    assert re.search(advice, str(found))
    assert ("may be chance" in str(found)) == (len(near) == 1)


def test_a_little_time_does_not_change_the_advice():
    minutes = {"ddp": 1.0, "qprsgd": 0.095, "lean": 0.1, "wild": 0.01}
    results = {name: Result({1: 1.0 + (name == "wild")}, 1, time) for name, time in minutes.items()}
    assert Comparison("val", "min", results).best == "lean"
    assert Comparison("val", "min", results | {"qprsgd": Result({1: 1.0}, 1, 0.05)}).best == "qprsgd"


def test_identical_methods_are_seldom_told_apart():
    """Of 400 comparisons of two methods with the same distribution, one in twenty calls one of them worse."""
    draws = np.random.default_rng(0).normal(1, 0.05, (400, 2, 3))
    worse = 0
    for own, ddp in draws.tolist():
        results = {"ddp": Result({1: 1.0}, 1, 1, ddp), "other": Result({1: 1.0}, 1, 0.1, own)}
        worse += Comparison("val", "min", results).best == "ddp"
    assert worse / 400 < 0.04  # of the 5 %, half are better


def test_the_command_prints_a_table_and_draws(tmp_path, capsys):
    options = ["--steps", "10", "--workers", "2", "--seeds", "2", "--algorithms", "ddp,slowmo", "--plot"]
    main([f"{__name__}:make", *options, f"{tmp_path}/a.png"])
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines if line.startswith(("ddp", "slowmo"))] == ["ddp", "slowmo"]
    assert "Minutes are estimated for 2 workers at 100 Mbit/s and 0.2 ms." in lines
    assert (tmp_path / "a.png").stat().st_size > 1000


def test_the_seed_of_the_command_also_decides_the_initial_weights(capsys):
    def loss_of_ddp(earlier_seed):
        torch.manual_seed(earlier_seed)
        main([f"{__name__}:make", "--steps=10", "--workers=2", "--seeds=1", "--algorithms=slowmo"])
        return re.search(r"^ddp +(\S+)", capsys.readouterr().out, re.MULTILINE)[1]

    assert loss_of_ddp(1) == loss_of_ddp(2)


@pytest.mark.parametrize("terminal", [False, True])
def test_progress_names_the_run_and_the_time_left_without_lightnings_banners(
    terminal, capsys, caplog, monkeypatch, recwarn
):
    for name in LIGHTNING_LOGGERS:  # earlier tests may have silenced them
        caplog.set_level(logging.INFO, name)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    logged = []
    monkeypatch.setattr(logging.Logger, "handle", lambda _, record: logged.append(record.getMessage()))
    main([f"{__name__}:make", "--steps", "10", "--workers", "2", "--seeds", "2", "--seed", "7", "--algorithms", "lean"])
    printed = capsys.readouterr()
    runs = dict.fromkeys(re.findall(r"run (\d)/4: (\w+), seed (\d)", printed.err))
    assert list(runs) == [("1", "ddp", "7"), ("2", "ddp", "8"), ("3", "lean", "7"), ("4", "lean", "8")]
    assert re.search(r"run 4/4.*\d\d:\d\d left", printed.err)
    assert ("\r" in printed.err) == terminal
    assert printed.out.split()[0] == "val_loss"
    assert (logged, [str(warning.message) for warning in recwarn]) == ([], [])
    L.Trainer(accelerator="cpu", logger=False)
    assert any("GPU available" in message for message in logged), "Lightning's logging is restored"


def test_the_best_one_is_a_strategy_for_a_trainer_however_short_the_comparison():
    module, data = make()
    options = {"steps": 10, "workers": 2, "seeds": 2, "bandwidth": "1mbit", "latency": "1ms", "step_seconds": "1ms"}
    found = compare(module, data, "lean", **options, enable_progress_bar=False)
    assert L.Trainer(strategy=found.best, devices=1, accelerator="cpu", logger=False).strategy


@pytest.mark.parametrize(
    ("options", "answer"),
    [
        ({"module": Regression}, r"not a class: write Regression\(\)"),
        ({"algorithms": [LocalSGD(4)]}, r"algorithms=\{'mine': LocalSGD\(sync_every=4"),
        ({"mode": "lower"}, "mode must be 'min' or 'max', got 'lower'"),
        ({"seeds": 0}, "seeds must be an integer of at least 1"),
        ({"bandwidth": "100"}, "with a unit, such as 100mbit"),
        ({"data": make()[1][0]}, "must have a validation loader"),
    ],
)
def test_invalid_arguments_are_refused_with_the_fix(options, answer):
    module, data = make()
    given = {"module": module, "data": data, "steps": 10, "workers": 2, "seeds": 1, "enable_progress_bar": False}
    with pytest.raises(ValueError, match=answer):
        compare(**{**given, **options})


@pytest.mark.parametrize(
    ("function", "answer"),
    [
        ("tests.test_compare", "MODULE:FUNCTION, such as my.train:make or train.py:make"),
        ("nowhere:make", "no function 'nowhere:make'"),
        ("tests.test_compare:mak", "no function 'tests.test_compare:mak'"),
        ("tests/harness.py:busy", "tests/harness.py:busy must return your LightningModule and its data, got float"),
    ],
)
def test_the_command_says_what_is_wrong_with_a_function(function, answer, capsys):
    with pytest.raises(SystemExit):
        main([function])
    assert answer in capsys.readouterr().err


def test_mistakes_are_reported_before_training():
    module, data = make()
    with pytest.raises(ValueError, match="Did you mean 'slowmo'"):
        compare(module, data, ["slomo"])
    with pytest.raises(ValueError, match=r"monitor='accuracy' is not logged .* val_loss"):
        compare(module, data, monitor="accuracy", steps=10, workers=2, enable_progress_bar=False)


def test_an_algorithm_that_diverges_is_left_out():
    """A slow momentum of nearly one throws the weights ever farther."""
    module, data = make()
    algorithms = {"wild": SlowMo(sync_every=1, slow_lr=1e9), "local": LocalSGD(5)}
    with pytest.warns(UserWarning, match="wild failed and is skipped. The parameters of rank 0"):
        found = compare(module, data, algorithms, steps=40, workers=2, seeds=1, enable_progress_bar=False)
    assert list(found.results) == ["ddp", "local"]
    with pytest.raises(ValueError, match="a batch for each of the 64 workers"):
        compare(module, data, steps=10, workers=64, enable_progress_bar=False)


def test_the_latency_counts_at_each_sync():
    module, data = make()
    options = {"steps": 10, "workers": 2, "seeds": 1, "bandwidth": 1e12, "latency": 1, "step_seconds": 1e-3}
    found = compare(module, data, {"often": LocalSGD(1), "rarely": LocalSGD(10)}, **options, enable_progress_bar=False)
    often, rarely = found.results["often"], found.results["rarely"]
    assert 60 * often.minutes == pytest.approx(10 * 2, abs=0.5)  # a ring of two workers takes two round trips
    slow_start = log2(1e6 * rarely.megabytes / 2 / INITIAL_WINDOW)  # of a connection that was idle
    assert 60 * rarely.minutes == pytest.approx(2 + 1 + slow_start, abs=0.5)  # one more for the control message


class Adversaries(L.LightningModule):
    """A GAN whose generator learns where the examples are."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        torch.manual_seed(0)
        self.generator = nn.Linear(4, 1)
        self.critic = nn.Sequential(nn.Linear(1, 16), nn.LeakyReLU(0.2), nn.Linear(16, 1))

    def training_step(self, batch, _):
        made = self.generator(torch.randn(len(batch[0]), 4))
        for optimizer, loss in zip(self.optimizers(), (self.fool, self.tell), strict=True):
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(loss(made, batch[0]))
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def fool(self, made, _):
        return nn.functional.softplus(-self.critic(made)).mean()

    def tell(self, made, real):
        fakes, reals = nn.functional.softplus(self.critic(made.detach())), nn.functional.softplus(-self.critic(real))
        return (fakes + reals).mean()

    def validation_step(self, batch, _):
        made = self.generator(torch.randn(1000, 4, generator=torch.Generator().manual_seed(1)))
        self.log("distance", (made.mean() - batch[0].mean()).abs())

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), 0.02, (0.5, 0.9)) for part in (self.generator, self.critic)], []


def test_a_gan_is_compared():
    examples = TensorDataset(2 + 0.5 * torch.randn(512, 1, generator=torch.Generator().manual_seed(0)))
    data = DataLoader(examples, 16, shuffle=True), DataLoader(examples, 512)
    options = {"monitor": "distance", "steps": 200, "workers": 2, "seeds": 1, "enable_progress_bar": False}
    found = compare(Adversaries(), data, ["slowmo"], **options)
    for result in found.results.values():
        assert result.curve[40] > 1
        assert result.value < 0.2
