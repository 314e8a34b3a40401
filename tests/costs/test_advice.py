"""The advice that a run gives, from its own measurements."""

import re
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lightning_slowmo.costs.advice import Measured, Setting, advice

DENSE = {"quantized": 72e6, "quantized_2bit": 40e6, "lean": 52e6}
THIN = DENSE | {"quantized_2bit": 72e6}
TABLE = {"quantized": 3e6, "quantized_2bit": 2.8e6, "lean": 60e6}

RUN = Setting("quantized", 135_000_000, 2, "gpu", elementwise=True, sharded=False, steps=30, payloads=DENSE)
LEAN = 'With strategy="lean", it would be an estimated 6.2 times as fast, for 2.4 GB more memory and perhaps some loss'


@pytest.mark.parametrize(
    ("changes", "seconds", "sent", "bandwidth", "expected"),
    [
        ({}, 1.0, 72e6, 100e9, "Plain DDP would be as fast"),
        ({}, 1.05, 72e6, 1e9, ""),
        ({}, 6.2, 72e6, 1e8, LEAN),
        ({}, 1.4, 72e6, 6e8, 'With strategy="quantized_2bit", it would be an estimated 1.4 times as fast, for no more'),
        ({"payloads": THIN}, 1.4, 72e6, 6e8, 'With strategy="lean"'),
        ({"payloads": TABLE}, 2.9, 3e6, 1e7, "No other strategy is advised"),
        ({"sharded": True}, 6.2, 72e6, 1e8, LEAN.replace("lean", "lean_fsdp")),
        ({"name": "sgp"}, 5.3, 540e6, 1e9, 'With strategy="quantized", it would be an estimated 5.'),
        (
            {"name": "lean", "payloads": TABLE},
            2.0,
            10e6,
            4e7,
            'With strategy="quantized", it would be an estimated 1.9',
        ),
        ({"name": "lean"}, 7.0, 8.7e6, 1e7, "With sync_every=24, it would be an estimated 4.0 times as fast, for no"),
        ({"name": "lean", "steps": 2000}, 1.8, 2.2e6, 1e7, "No other strategy is advised"),
        ({"name": "my_own"}, 6.2, 72e6, 1e8, 'With strategy="lean", it would be an estimated 6.'),
        ({"elementwise": False}, 11.5, 72e6, 1e8, "No other strategy is advised"),
    ],
)
def test_the_most_accurate_of_the_fastest_settings_is_advised(changes, seconds, sent, bandwidth, expected):
    found = advice(replace(RUN, **changes), Measured(1.0, seconds, sent, bandwidth))
    assert found.startswith(expected) if expected else not found


@pytest.mark.parametrize(
    ("params", "step", "gain"),
    [(1.05e6, Measured(0.107, 0.375, 0.562e6, 15.5e6), 4.97), (11.2e6, Measured(0.45, 1.55, 5.97e6, 39e6), 5.34)],
    ids=["dense", "resnet18"],
)
def test_the_estimate_is_near_a_gain_that_was_measured_on_a_cpu(params, step, gain):
    """The gains are from ``benchmarks.links.time_split``, and the steps approximate its runs, which hide no bytes."""
    payloads = {name: size * params / 135e6 for name, size in DENSE.items()}
    found = advice(replace(RUN, params=int(params), device="cpu", payloads=payloads), step)
    assert float(*re.findall(r'"lean", it would be an estimated ([\d.]+)', found)) == pytest.approx(gain, rel=0.1)


def test_time_that_the_bytes_do_not_explain_is_not_promised_as_a_gain():
    found = advice(RUN, Measured(computing=1.0, seconds=3.0, sent=72e6, bandwidth=2.4e9))  # they take 0.24 s
    assert found.startswith("No other strategy is advised")


@settings(derandomize=True, max_examples=60, deadline=None)
@given(st.tuples(*[st.floats(1e6, 1e8)] * 3), st.floats(1, 3), st.floats(1e6, 1e9))
def test_no_advice_leads_back_to_where_it_started(sizes, overhead, bandwidth):
    payloads = dict(zip(DENSE, sizes, strict=True))
    name, seen = "quantized", set()
    while name:
        assert name not in seen
        seen.add(name)
        sent = overhead * payloads[name] / (6 if name == "lean" else 1)
        step = Measured(1.0, 1.0 + 8 * sent / bandwidth, sent, bandwidth)
        name = "".join(re.findall(r'strategy="(\w+)"', advice(replace(RUN, name=name, payloads=payloads), step)))
