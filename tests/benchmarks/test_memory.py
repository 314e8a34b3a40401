"""The memory benchmark, and the bounds that the manual takes from it."""

import sys

import pytest

from benchmarks.memory.life import Setting, measure
from lightning_slowmo.costs.model import PEAK


@pytest.mark.parametrize("preset", ["slowmo", pytest.param("lean", marks=pytest.mark.slow)])
def test_with_offloading_the_gpu_needs_at_most_half_a_copy_more_than_ddp(preset):
    assert 4 < measure(Setting("gpu", "float32", 2, f"{preset}+offload"))["all"] <= PEAK["ddp"] + 0.5


def test_ddp_needs_as_many_copies_of_a_shrunk_model_as_of_the_whole_one():
    assert measure(Setting("gpu", "float32", 2, "ddp", shrink=8))["all"] == pytest.approx(PEAK["ddp"], abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("preset", PEAK)
def test_slowmo_plan_has_the_measured_peaks(preset):
    found = measure(Setting("gpu", "float32", 2, preset))
    assert found["all"] == pytest.approx(PEAK[preset], abs=0.1)
    assert found["steps"] < 9.4  # only these have activations on top, and lean's a third of the model in one bucket


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_saving_adds_at_most_the_local_weights_to_the_memory_of_the_steps():
    found = measure(Setting("cpu", "float32", 2, "slowmo", shrink=4))
    assert 6 < found["save"] <= found["steps"] + 1
    assert found["disk"] < 9.2
