"""``quantized_fsdp`` under the Trainer, on two nodes of two processes: against exact HSDP, and its checkpoints."""

import csv
import os
import traceback
import warnings
from functools import cache
from itertools import combinations
from unittest.mock import patch

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import ModelParallelStrategy

from lightning_slowmo import (
    QuantizedModelParallelFabricStrategy,
    QuantizedModelParallelStrategy,
    SlowMoModelParallelStrategy,
)
from tests.buckets import bucket
from tests.harness import run_trainers
from tests.strategies.hybrid_fits import (
    RATE,
    STEPS,
    Module,
    fit_beside_hsdp,
    join_two_nodes,
    loader,
    on_two_nodes,
    whole,
)
from tests.strategies.sharded_fits import assert_equal

pytestmark = pytest.mark.processes

CLIP, TENSOR_PARALLEL = 0.01, {"tensor_parallel_size": 2}
QUICK = {
    "plain": {},
    "4 bits": {"strategy": {"bits": 4}},
    "error feedback": {"strategy": {"error_feedback": True}},
    "accumulation": {"accumulate_grad_batches": 3},
    "unsharded": {"features": ["unsharded"], "gradient_clip_val": CLIP},
    "tied, frozen, unused": {"features": ["tied", "frozen", "unused"]},
    "unused on one node": {"features": ["unused on one node"]},
    "reentrant checkpoints": {"features": ["activation checkpointing", "reentrant", "no root"]},
    "tensor parallelism": {"strategy": TENSOR_PARALLEL, "gradient_clip_val": CLIP},
}
SLOW = {
    "bf16 policy": {"features": ["bf16"]},
    "bf16-mixed": {"precision": "bf16-mixed"},
    "bf16-true": {"precision": "bf16-true"},
    "meta device, activation checkpointing": {"features": ["meta device", "activation checkpointing"]},
    "offloaded, validated first": {"features": ["offloaded", "validated first"]},
    "unfrozen later": {"features": ["frozen", "unfrozen later"]},
    "tensor parallelism alone": {"features": ["no FSDP"], "strategy": TENSOR_PARALLEL},
    "four workers": {"strategy": {"workers": 4}},
    "LoRA": {"features": ["LoRA"]},
    "compiled": {"features": ["compiled"]},
}
CASES = [*QUICK, *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW)]


def fit_cases(rank, cases, per_node=2):
    join_two_nodes(rank, per_node)
    found = {}
    for name, options in cases.items():
        try:
            found[name] = fit_beside_hsdp(rank, **options)
        except Exception:  # fail only this case's tests
            found[name] = traceback.format_exc()
    return found


class Shampoo(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


def first_lines_under_an_unknown_optimizer():
    module = Module()
    module.configure_optimizers = lambda: Shampoo(module.parameters())
    with patch("lightning_slowmo.quantized.bucket_all_reduce.rank_zero_info") as info:
        on_two_nodes("quantized_fsdp", max_steps=1).fit(module, loader())
    return [call.args[0] for call in info.call_args_list]


def fit_quick_cases(rank):
    return fit_cases(rank, QUICK) | {"first lines": first_lines_under_an_unknown_optimizer()}


@cache
def fits(quick):
    return run_trainers(4, fit_quick_cases, limit=300) if quick else run_trainers(4, fit_cases, SLOW, limit=300)


def ranks_of(case):
    if case == "LoRA":
        pytest.importorskip("peft")
    ranks = [found[case] for found in fits(case in QUICK)]
    for found in ranks:
        assert isinstance(found, dict), found
    return ranks


def assert_like_hsdp(found, bits=8, precision=1e-5):
    """Rounding twice to 2**bits levels leaves a matrix an error of about 3 / 2**bits. Vectors are sent exactly."""
    assert len(found["exact"]) == STEPS
    for ours, exact in zip(found["gradients"], found["exact"], strict=True):
        assert ours.keys() == exact.keys()
        for name, expected in exact.items():
            scale = expected.float().norm() if expected.numel() > 1 else 0.1  # a single sum may cancel to nearly 0
            error = (ours[name].float() - expected.float()).norm() / scale
            if bits and expected.squeeze().dim() > 1:
                assert 0.5 / 2**bits < error < 5 / 2**bits + precision, name
            else:
                assert error < precision, name


def assert_equal_replicas(ranks):
    for found in ranks[1:]:
        assert_equal([found["weights"], found["gradients"]], [ranks[0]["weights"], ranks[0]["gradients"]])


@pytest.mark.parametrize("case", CASES)
def test_gradients_are_those_of_exact_hsdp_up_to_the_rounding(case):
    assert_like_hsdp(ranks_of(case)[0], 4 if case == "4 bits" else 8, 2**-6 if "bf16" in case else 1e-5)


@pytest.mark.parametrize("case", CASES)
def test_replicas_have_equal_bits_after_one_all_reduce_per_step(case):
    assert_equal_replicas(ranks := ranks_of(case))
    assert [found["report"] for found in ranks] == [ranks[0]["report"]] * 4
    assert ranks[0]["report"].count == STEPS


@pytest.mark.slow
def test_fsdp_over_tensor_parallelism_on_eight_processes():
    cases = {"all": {"features": ["unsharded"], "strategy": TENSOR_PARALLEL, "gradient_clip_val": CLIP}}
    ranks = [found["all"] for found in run_trainers(8, fit_cases, cases, 4)]
    assert_like_hsdp(ranks[0])
    assert_equal_replicas(ranks)


def test_error_feedback_makes_the_errors_of_successive_steps_cancel_in_as_many_bytes():
    def summed_error(case):
        """Return the squared norm of the errors' sum, which is 1 for independent errors. The first is not kept."""
        found, name = ranks_of(case)[0], "blocks.0.0.weight"
        errors = torch.stack([a[name] - b[name] for a, b in zip(found["gradients"], found["exact"], strict=True)])[1:]
        return errors.sum(0).square().sum() / errors.square().sum()

    assert summed_error("plain") == pytest.approx(1, abs=0.2)
    assert summed_error("error feedback") < 1 / 2  # one residual remains of the three that the two errors have
    assert ranks_of("error feedback")[0]["report"] == ranks_of("plain")[0]["report"]


def test_the_first_rank_says_that_an_unknown_optimizer_gets_eight_bits_with_error_feedback():
    (line,), *others = (found["first lines"] for found in fits(True))
    assert "8 bits with error feedback on 2 workers of 2 processes, because Shampoo is not known" in line
    assert not any(others)


def test_accumulation_sends_no_more_bytes():
    assert ranks_of("accumulation")[0]["report"] == ranks_of("plain")[0]["report"]


@pytest.mark.parametrize("case", ["unsharded", "tensor parallelism"])
def test_clipping_scales_the_all_reduced_gradient(case):
    found = ranks_of(case)[0]
    norm = torch.nn.utils.get_total_norm(found["gradients"][0].values())
    expected = {name: x - RATE * CLIP / norm * found["gradients"][0][name] for name, x in found["weights"][0].items()}
    assert norm > 10 * CLIP
    torch.testing.assert_close(found["weights"][1], expected, rtol=2e-7, atol=1e-9)


@pytest.mark.parametrize(("case", "sharing"), [("plain", []), ("tensor parallelism", [(0, 1), (2, 3)])])
def test_only_tensor_parallel_ranks_share_their_data(case, sharing):
    first = [found["batches"][0][0] for found in ranks_of(case)]
    assert [(a, b) for a, b in combinations(range(4), 2) if first[a].equal(first[b])] == sharing


def fit_by_name(rank, folder):
    join_two_nodes(rank)
    module, reports = Module(), []
    for logger in (CSVLogger(folder, "", ""), False):
        fitted = on_two_nodes("quantized_fsdp", logger=logger, log_every_n_steps=2)
        fitted.fit(module, loader())
        reports.append(fitted.strategy.report)
    scaling = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    with warnings.catch_warnings(record=True) as caught:
        alone = fit_beside_hsdp(rank, ["unsharded"], {"workers": 1})
    with pytest.raises(ValueError, match="does not support a gradient scaler"):
        on_two_nodes("quantized_fsdp", plugins=[scaling]).fit(Module(), loader())
    return {"reports": reports, "alone": alone, "warnings": [str(each.message) for each in caught]}


@pytest.fixture(scope="module")
def by_name(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logs")
    found = run_trainers(4, fit_by_name, folder)[0]
    return found | {"logged": [*csv.DictReader((folder / "metrics.csv").read_text().splitlines())]}


def test_the_logged_bytes_are_those_of_a_whole_node(by_name):
    exact = STEPS * sum(p.nbytes for p in Module().parameters())
    assert [float(row["sync/count"]) for row in by_name["logged"]] == [2, 3]
    assert sum(float(row["sync/bytes_sent"]) for row in by_name["logged"]) == by_name["reports"][0].bytes_sent
    assert 1 / 8 < by_name["reports"][0].bytes_sent / exact < 1 / 4  # many elements of so small a model are exact


def test_a_second_fit_of_a_module_all_reduces_once_per_step(by_name):
    assert by_name["reports"][1] == by_name["reports"][0]


def test_a_single_worker_is_exact_and_warns(by_name):
    assert_like_hsdp(by_name["alone"], bits=0)
    assert by_name["alone"]["report"].bytes_sent == 0
    assert any("All processes form one worker" in text for text in by_name["warnings"])


@pytest.mark.parametrize("option", [{"bits": 3}, {"workers": 0}, {"tensor_parallel_size": "auto"}, {"timeout": -1}])
def test_an_invalid_option_fails_in_the_constructor(option):
    with pytest.raises(ValueError, match=f"{next(iter(option))} must be"):
        QuantizedModelParallelStrategy(**option)


@pytest.mark.parametrize(
    "kind", [QuantizedModelParallelStrategy, QuantizedModelParallelFabricStrategy, SlowMoModelParallelStrategy]
)
def test_an_argument_of_fsdp1_is_refused_with_its_counterpart(kind):
    with pytest.raises(TypeError, match=r"auto_wrap_policy is an argument of FSDP1.*fully_shard.*sharding\.md"):
        kind(auto_wrap_policy={torch.nn.Linear})


def test_pytorch_lightning_gets_its_own_class():
    import pytorch_lightning

    strategy = pytorch_lightning.Trainer(strategy="quantized_fsdp", accelerator="cpu", devices=2, logger=False).strategy
    assert isinstance(strategy, pytorch_lightning.strategies.ModelParallelStrategy)
    assert strategy.algorithm.bits is None


def state_of(fitted, module):
    momenta = ((name, fitted.optimizers[0].state[p]["momentum_buffer"]) for name, p in module.named_parameters())
    return whole(module.named_parameters()), whole(momenta)


def move_a_checkpoint(rank, folder, distributed):
    """Resume each epoch's checkpoint with the next strategy, and compare the loaded state with the saved one."""
    join_two_nodes(rank)
    options = {"save_distributed_checkpoint": distributed}
    strategies = [QuantizedModelParallelStrategy(**options), ModelParallelStrategy(4, 1, **options)]
    strategies += [QuantizedModelParallelStrategy(**mesh, **options) for mesh in ({}, TENSOR_PARALLEL, {"workers": 4})]
    saved, loaded, path, data = [], [], None, loader(4)
    for epoch, strategy in enumerate(strategies):
        record = LambdaCallback(on_train_start=lambda *run: loaded.append(state_of(*run)))
        fitted = on_two_nodes(strategy, max_steps=-1, max_epochs=epoch + 1, callbacks=[record] if path else [])
        fitted.fit(module := Module(seed=epoch), data, ckpt_path=path)
        saved.append(state_of(fitted, module))
        fitted.save_checkpoint(path := folder / f"{epoch}.ckpt")
    return saved, loaded


@pytest.mark.parametrize("distributed", [True, pytest.param(False, marks=pytest.mark.slow)], ids=["folder", "file"])
def test_checkpoints_move_between_strategies_and_meshes(distributed, tmp_path):
    for saved, loaded in run_trainers(4, move_a_checkpoint, tmp_path, distributed):
        assert_equal(loaded, saved[:-1])
    assert (tmp_path / "0.ckpt").is_dir() == distributed


def resume_from_a_bucket(rank, folder, distributed):
    """Return the state after two epochs, with a checkpoint in between that is saved twice, and without one."""
    join_two_nodes(rank)

    def fit(epochs, path=None):
        strategy = QuantizedModelParallelStrategy(save_distributed_checkpoint=distributed)
        fitted = on_two_nodes(strategy, max_steps=-1, max_epochs=epochs)
        fitted.fit(module := Module(), loader(4), ckpt_path=path)
        return fitted, module

    with bucket(folder):
        fitted, _ = fit(1)
        for _ in range(2):
            fitted.save_checkpoint(folder / "last.ckpt")
        resumed = state_of(*fit(2, folder / "last.ckpt"))
    return resumed, state_of(*fit(2))


@pytest.mark.parametrize("distributed", [True, pytest.param(False, marks=pytest.mark.slow)], ids=["folder", "file"])
def test_a_checkpoint_on_a_mounted_bucket_resumes_exactly(distributed, tmp_path):
    for resumed, uninterrupted in run_trainers(4, resume_from_a_bucket, tmp_path, distributed):
        assert_equal(resumed, uninterrupted)


def lose_rank_3(rank):
    def exit_in_second_step(fitted, *_):
        if rank == 3 and fitted.global_step == 1:
            os._exit(9)

    join_two_nodes(rank)
    on_two_nodes("quantized_fsdp", callbacks=[LambdaCallback(on_before_backward=exit_in_second_step)]).fit(
        Module(), loader()
    )


def test_a_lost_rank_is_an_error_on_all_others():
    *others, lost = run_trainers(4, lose_rank_3, expect_failure=True)
    assert lost == "died with exit code 9"
    assert all("another rank has exited" in error for error in others[:2]), others
    assert others[2].startswith("RuntimeError")  # of FSDP2's own collective
