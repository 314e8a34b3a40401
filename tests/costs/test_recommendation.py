"""The plan recommends the safest setting that is nearly the fastest, and its code runs."""

from functools import partial

import lightning as L
import pytest
import torch
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

from lightning_slowmo.costs.recommendation import SAFEST_FIRST, code_of, explanation, recommend
from tests.harness import run_trainers


def rows_of(*steps):
    return {
        name: {"step": step, "first": step, "peak": 97e9 if name == "lean" else 52e9}
        for name, step in zip(SAFEST_FIRST, steps, strict=True)
    }


@pytest.mark.parametrize(
    ("steps", "name"),
    [
        ((1.19, 1.1, 1.0, 1.0, 1.0), "ddp"),
        ((1.21, 1.19, 1.0, 1.0, 1.0), "ddp_16bit"),
        ((2.0, 1.21, 1.19, 1.0, 1.0), "quantized"),
        ((2.0, 1.21, 1.0, 1.0, 1.5), "quantized"),
        ((4.0, 2.0, 1.21, 1.19, 1.0), "quantized_2bit"),
        ((4.0, 2.0, 1.3, 1.21, 1.0), "lean"),
    ],
)
def test_the_safest_setting_within_a_fifth_of_the_fastest_is_recommended(steps, name):
    assert recommend(rows_of(*steps) | {"squarm_sgd": {"step": 0.5}}) == name


def test_under_other_optimizers_lean_sets_no_best_time_and_the_text_says_why():
    rows = rows_of(4.0, 2.2, 2.0, 2.0, 1.0)
    assert recommend(rows, elementwise=False) == "ddp_16bit"
    assert "lean would be 2.2 times as fast" in explanation("ddp_16bit", rows, 4, elementwise=False, sharded=False)


def test_beside_lean_the_text_names_the_fastest_setting_with_less_memory():
    text = explanation("lean", rows_of(4.0, 2.0, 1.8, 1.5, 1.0), 4, elementwise=True, sharded=True)
    assert "97 GB does not fit, quantized_2bit_fsdp needs 52 GB and takes 1.5 times as long" in text


def made_by(code, trainer):
    """Run printed code, and return what its last line makes with ``trainer`` as the Trainer."""
    definitions, _, call = code.rpartition("\n")
    names = {"Trainer": trainer}
    exec(definitions, names)
    return eval(call, names)


def gradients_are_float16(_rank, name):
    class Model(BoringModel):
        def on_after_backward(self):
            self.gradient = self.layer.weight.grad.clone()

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = partial(L.Trainer, accelerator="cpu", devices=2, max_steps=2, **quiet)
    model = Model()
    made_by(code_of(name, "cpu", sharded=False), trainer).fit(model)
    return torch.equal(model.gradient, model.gradient.half().float())


@pytest.mark.processes
@pytest.mark.parametrize(("name", "rounded"), [("ddp", False), ("ddp_16bit", True)])
def test_the_code_of_the_hook_all_reduces_in_16_bits_on_two_cpu_processes(name, rounded):
    assert run_trainers(2, gradients_are_float16, name) == [rounded, rounded]


def test_the_code_for_gpus_imports_what_it_uses():
    assert made_by(code_of("ddp_16bit", "gpu", sharded=False), dict)["strategy"]._ddp_comm_hook is bf16_compress_hook
    assert isinstance(made_by(code_of("ddp", "gpu", sharded=True), dict)["strategy"], ModelParallelStrategy)
