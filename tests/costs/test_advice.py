"""The advice that a run gives, from its own measurements."""

import re
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lightning_slowmo.costs.advice import Measured, Setting, advice
from lightning_slowmo.costs.model import COMPUTATION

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


RECORDED = {  # the parameters, the payloads, the step under `quantized`, and the gain that `lean` then brought
    "dense": (1050624, (565248, 319488, 402192), Measured(0.1035, 0.3355, 565376, 17.04e6), 4.64),
    "lora": (262144, (139264, 139264, 100352), Measured(0.09804, 0.3470, 139264, 4.046e6), 4.53),
    "table": (1444608, (158514, 120114, 603016), Measured(0.1022, 0.3728, 158551, 4.326e6), 1.93),
    "accumulation": (1050624, (565248, 319488, 402192), Measured(0.1275, 0.4321, 565376, 13.27e6), 4.76),
    "resnet18": (11181642, (5973582, 3356622, 4280584), Measured(0.2817, 0.8529, 5973952, 66.03e6), 5.15),
}
"""The arguments of the advice and the gains in runs of ``benchmarks.links.time_split``."""

ON_RESNETS_CPU = 5.8, 20, 91
"""What ``benchmarks.compute.sync_cost`` measured for ``lean`` on the CPU of that run, which is faster than the cost
model's. Only for this model are the syncs' computations a large part of the step."""


@pytest.mark.parametrize("model", RECORDED)
def test_the_estimate_is_within_a_tenth_of_a_gain_that_was_measured_on_a_cpu(model, monkeypatch):
    if model == "resnet18":
        monkeypatch.setitem(COMPUTATION, "lean", ON_RESNETS_CPU)
    params, payloads, step, gain = RECORDED[model]
    setting = replace(RUN, params=params, device="cpu", steps=0, payloads=dict(zip(DENSE, payloads, strict=True)))
    (estimate,) = re.findall(r'"lean", it would be an estimated ([\d.]+)', advice(setting, step))
    assert float(estimate) / gain == pytest.approx(1, abs=0.1)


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
