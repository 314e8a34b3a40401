"""``quantized`` under transformers' Trainer and under Accelerate, with the real libraries."""

import os
from functools import cache
from importlib.util import find_spec
from tempfile import TemporaryDirectory

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import SlowMoCallback, register_quantized_hook
from tests.harness import run_trainers
from tests.strategies.quantized_fits import Network, digest, images, weights

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not find_spec("transformers") or not find_spec("accelerate"), reason="needs both libraries"),
]

STEPS = 6


def make_trainer(folder, *callbacks, **options):
    """Return a Trainer of a small GPT-2. The ranks' batches have unequal numbers of labels."""
    import transformers

    transformers.set_seed(0)
    config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=32, n_layer=1, n_head=2)
    rows = [{"input_ids": row, "labels": row.masked_fill(row < 6, -100)} for row in torch.randint(16, (64, 8))]
    arguments = transformers.TrainingArguments(
        folder, max_steps=STEPS, per_device_train_batch_size=4, gradient_accumulation_steps=2, optim="sgd",
        learning_rate=0.01, save_steps=3, eval_strategy="steps", eval_steps=3, use_cpu=True, disable_tqdm=True,
        report_to="none", **options,
    )  # fmt: skip
    model = transformers.GPT2LMHeadModel(config)
    return transformers.Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:8], callbacks=[*callbacks])


def update(trainer, checkpoint=None):
    before = weights(trainer.model)
    trainer.train(resume_from_checkpoint=checkpoint)
    return weights(trainer.model) - before


def with_transformers(folder):
    found = {"ddp": update(make_trainer(f"{folder}/ddp"))}
    for name, settings in ("error feedback", {"error_feedback": True}), (4, {"bits": 4}), (8, {"bits": 8}):
        callback, checkpoint = SlowMoCallback("quantized", **settings), f"{folder}/{name}/checkpoint-3"
        found[name] = update(make_trainer(f"{folder}/{name}", callback))
        found[name, "report"] = callback.report
        resuming = make_trainer(f"{folder}/elsewhere", SlowMoCallback("quantized"), ddp_bucket_cap_mb=1)
        found[name, "resumed"] = update(resuming, checkpoint)
    twice = make_trainer(f"{folder}/twice", callback)
    with torch.random.fork_rng(devices=[]):
        twice.evaluate()
    found["evaluated first"] = update(twice)
    twice.train()
    with callback.consensus():
        found["second report"] = callback.report
    return found | {"files": [sorted(os.listdir(f"{folder}/{name}/checkpoint-3")) for name in ("ddp", 4)]}


def over_muon(folder, **options):
    """Return the update of one step of Muon."""
    trainer = make_trainer(folder, SlowMoCallback("quantized", **options))
    trainer.args.max_steps, trainer.optimizer = (
        1,
        torch.optim.Muon(p for p in trainer.model.parameters() if p.dim() == 2),
    )
    return update(trainer)


def train_with_hook(model, rank):
    register_quantized_hook(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for batch in images(rank):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
    return type(model).__name__, digest(model)


def with_accelerate(rank):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState

    found = [train_with_hook(DistributedDataParallel(Network()), rank)]
    for backend in ("no", "eager"):
        AcceleratorState._reset_state()
        found.append(train_with_hook(Accelerator(cpu=True, dynamo_backend=backend).prepare(Network()), rank))
    return found


def scenarios(rank, folder):
    settings = {}, {"bits": 8, "error_feedback": True}, {"error_feedback": False}
    muon = [over_muon(f"{folder}/muon", **each) for each in settings]
    return with_transformers(folder) | {"muon": muon, "accelerate": with_accelerate(rank)}


@cache
def two_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, scenarios, folder)


def test_the_trainers_update_differs_from_ddps_by_the_rounding_alone():
    found = two_ranks()[0]
    four, eight = (float((found[bits] - found["ddp"]).norm()) for bits in (4, 8))
    assert four / eight == pytest.approx(127 / 7, rel=0.2)


@pytest.mark.parametrize("rounding", [4, 8, "error feedback"])
def test_the_trainer_resumes_exactly_with_the_saved_settings_from_any_folder(rounding):
    for found in two_ranks():
        assert torch.equal(found[rounding, "resumed"], two_ranks()[0][rounding])
        assert sorted([*found["files"][0], "slowmo.state"]) == found["files"][1]


def test_an_evaluation_before_training_does_not_change_the_update():
    for found in two_ranks():
        assert torch.equal(found["evaluated first"], found[8])


def test_the_callback_reports_one_all_reduce_per_step_of_the_latest_training():
    found = two_ranks()[0]
    assert found[4, "report"].count == found[8, "report"].count == found["second report"].count == STEPS
    assert found[4, "report"].bytes_sent < found[8, "report"].bytes_sent < STEPS * found["ddp"].nbytes / 3


def test_the_callback_gives_muon_eight_bits_with_error_feedback():
    for by_default, with_feedback, stochastic in (found["muon"] for found in two_ranks()):
        assert torch.equal(by_default, with_feedback)
        assert not torch.equal(by_default, stochastic)


def test_the_hook_finds_ddp_in_what_accelerate_returns():
    (_, expected), *_ = two_ranks()[0]["accelerate"]
    for found in two_ranks():
        assert found["accelerate"][1:] == [("DistributedDataParallel", expected), ("OptimizedModule", expected)]


def alone(_, folder):
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        del os.environ[name]
    return update(make_trainer(folder)), update(make_trainer(folder, SlowMoCallback("quantized", node="a")))


@pytest.mark.slow
def test_a_single_process_trains_as_without_the_callback(tmp_path):
    assert torch.equal(*run_trainers(1, alone, str(tmp_path))[0])
