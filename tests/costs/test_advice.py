"""The advice that a run gives, from its own measurements."""

from dataclasses import replace

import pytest

from lightning_slowmo.costs.advice import Setting, advice

RUN = Setting("quantized", 135_000_000, 2, "gpu", elementwise=True, sharded=False, steps=30)


@pytest.mark.parametrize(
    ("changes", "step", "bandwidth", "expected"),
    [
        ({}, 1.0, 100e9, "Plain DDP would be as fast"),
        ({}, 1.05, 1e9, ""),
        ({}, 6.2, 1e8, 'With strategy="lean", it would be an estimated 6.2 times as fast'),
        ({"sharded": True}, 6.2, 1e8, 'With strategy="lean_fsdp", it would be an estimated 6.2 times as fast'),
        ({"name": "slowmo"}, 1.5, 1e9, 'With strategy="quantized", it would be an estimated 1.5 times as fast'),
        ({"name": "lean"}, 7.0, 1e7, "With sync_every=24, which can cost accuracy, it would be an estimated 4.1 times"),
        ({"name": "lean", "steps": 2000}, 1.8, 1e7, "No other strategy is advised"),
        ({"elementwise": False}, 11.5, 1e8, "No other strategy is advised"),
    ],
)
def test_the_most_accurate_of_the_fastest_settings_is_advised(changes, step, bandwidth, expected):
    found = advice(replace(RUN, **changes), 1.0, step, bandwidth)
    assert found.startswith(expected) if expected else not found


def test_a_setting_that_computes_less_is_not_charged_for_both():
    found = advice(replace(RUN, params=1_000_000, device="cpu"), computing=0.1, step=0.3, bandwidth=25e6)
    assert found.endswith("an estimated 3.0 times as fast")
