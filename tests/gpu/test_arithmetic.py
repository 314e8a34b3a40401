"""Each branch that only a GPU takes, in float32, TF32 and bfloat16, with degenerate inputs."""

import re
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn

import lightning_slowmo
from benchmarks.emulated_gpu.device import CARD, Pretend, tf32
from lightning_slowmo import Lean, Uniform, Workers, local_steps, together
from lightning_slowmo.commands.check.comparisons import ROUNDED, distance, limit_against_cpu, train_without_syncs
from lightning_slowmo.communication.checksums import checksums, norms, stored_checksums
from lightning_slowmo.compression import table
from lightning_slowmo.compression.table import Table
from lightning_slowmo.engine.tensors.overwrites import WeightOverwriteDetector
from lightning_slowmo.kernels.orthogonalize import orthogonal_factor
from lightning_slowmo.kernels.row_rules import norm_matched_mean, orthogonalized_mean
from lightning_slowmo.runtime.all_reduce.chunks import reduce_by_width
from lightning_slowmo.runtime.optimizer_probes import weight_copy_keys
from lightning_slowmo.runtime.report import relative_drift
from tests.algorithms.optimizers import ScheduleFreeSGD
from tests.gpu.cases import BROAD, CASES, noise_of_the_cpu, train

BRANCHES = {
    "quantized/all_reduce.py": "test_quantized.py: it only draws the same noise faster on the CPU",
    "quantized/kernels/piece_check.py": "test_triton_kernels.py",
    "quantized/precision.py": "tests/quantized/test_precision.py: it only waits for a GPU before it counts votes",
    "kernels/__init__.py": "tests/kernels/test_fused.py: it only chooses the kernels",
    "kernels/addresses.py": "tests/kernels/test_fused.py: it keeps a GPU from the fused kernels",
    "commands/check/comparisons.py": "test_engine.py: it only delays the streams",
    "commands/check/ranks.py": "tests/commands/check/test_command_on_emulated_gpus.py",
    "commands/check/syncs.py": "tests/commands/check/test_command_on_emulated_gpus.py",
    "commands/sync_cost.py": "tests/test_plan.py: it only chooses the size of a model",
    "kernels/owned_blocks.py": "test_blocks_and_tables_take_the_lengthened_outer_steps_of_the_cpu",
    "kernels/plain.py": "tests/kernels/test_fused.py runs a GPU's batches on the CPU",
    "kernels/orthogonalize.py": "test_newton_schulz_gives_singular_values_of_at_most_one",
    "runtime/all_reduce/chunks.py": "test_matrices_of_similar_widths_are_reduced_together_as_they_are_alone",
    "compression/rearrangement.py": "tests/compression/test_rearrangement.py",
    "compression/owner_messages.py": "tests/compression/test_owner_messages.py",
    "compression/packing.py": "tests/compression/test_packing.py",
    "compression/quantizers.py": "test_a_table_in_one_tile_gives_the_bits_of_many_tiles",
    "communication/kept_layouts.py": "tests/communication/test_kept_layouts.py",
    "compression/table.py": "test_a_table_in_one_tile_gives_the_bits_of_many_tiles",
    "communication/buckets.py": "test_norms_and_drift_are_those_of_the_cpu",
    "communication/checksums.py": "test_a_tensor_of_several_tiles_has_the_checksum_and_norm_of_the_cpu",
    "communication/direct.py": "test_side_stream.py, and tests/communication/test_control_plane.py for the CPU",
    "communication/scheduling.py": "test_nodes.py: it copies a transfer's messages through host memory",
    "runtime/peer_exchange.py": "test_on_pretend.py: it only reuses memory on the CPU",
    "runtime/trial_optimizers.py": "test_an_optimizer_is_probed_on_the_gpu",
    "runtime/report.py": "test_norms_and_drift_are_those_of_the_cpu",
    "engine/monitors/step_monitor.py": "test_updates_by_hand_get_a_warning_unless_a_cuda_graph_is_captured",
    "quantized/ddp_hook.py": "tests/costs/test_bucket_sizes.py",
    "algorithms/quantized.py": "tests/quantized/test_tables.py: it only chooses the size of a table's pieces",
    "quantized/run_setting.py": "tests/costs/test_advice.py: it only names the device for the cost model",
    "engine/engine.py": "test_nodes.py: it only waits",
    "engine/tensors/overwrites.py": "test_an_overwrite_is_detected_and_a_step_is_not",
    "quantized/bucket_all_reduce.py": "test_quantized.py",
    "quantized/fsdp_hook.py": "test_shards.py",
    "strategies/simulated.py": "tests/strategies/test_simulated.py: it only swaps the random number generators",
    "communication/transfer.py": "test_side_stream.py",
    "communication/wait_clock.py": "test_time_split.py",
    "engine/monitors/sync_timer.py": "test_time_split.py",
    "communication/workers.py": "test_engine.py, on a real GPU: NCCL moves bytes, and computes only sums",
}
"""The modules that branch on the device, and where each branch is tested."""

ARITHMETICS = {"float32": torch.float32, "TF32": torch.float32, "bfloat16": torch.bfloat16}


def normal(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


MATRICES = {
    "random": normal(128, 768),
    "square": normal(64, 64),
    "tall": normal(100, 12),
    "rank one": normal(16, 1) @ normal(1, 64),
    "opposite rows": torch.cat([normal(1, 64), -normal(1, 64)]),  # the head of a binary classifier
    "one row": normal(1, 64),
    "one element": torch.eye(1, 64),
    "zero rows": normal(32, 64) * (torch.arange(32) % 2)[:, None],
    "zeros": torch.zeros(8, 64),
    "huge": 1e15 * normal(16, 64),
    "tiny": 1e-15 * normal(16, 64),
}


@contextmanager
def gpu(arithmetic):
    """Compute on the pretend GPU in this context, which yields the dtype."""
    with Pretend(), tf32(arithmetic == "TF32"):
        yield ARITHMETICS[arithmetic]


every_arithmetic = pytest.mark.parametrize("arithmetic", ARITHMETICS)
every_matrix = pytest.mark.parametrize("name", MATRICES)


def test_every_module_that_branches_on_the_device_is_listed():
    root, branch = Path(lightning_slowmo.__file__).parent, re.compile(r'\.is_cuda|\.is_cpu|\.type [!=]= "')
    assert {f.relative_to(root).as_posix() for f in root.rglob("*.py") if branch.search(f.read_text())} == {*BRANCHES}


@pytest.mark.filterwarnings("error:Trial steps")
def test_an_optimizer_is_probed_on_the_gpu():
    with Pretend():
        assert weight_copy_keys(ScheduleFreeSGD([torch.nn.Parameter(torch.ones(2).to(CARD))])) == ("z",)


def test_the_emulated_gpu_rounds_products_to_tf32_only_if_the_setting_allows_it():
    x = torch.tensor([[1 + 2**-11 + 2**-20, 1 + 2**-12]])
    for allowed, expected in ((False, x), (True, torch.tensor([[1 + 2**-10, 1.0]]))):
        with Pretend(), tf32(allowed):
            assert torch.equal((x.to(CARD) @ torch.eye(2).to(CARD)).cpu(), expected)
            assert torch.equal(x @ torch.eye(2), x)


@every_arithmetic
@pytest.mark.parametrize("name", [*MATRICES, "largest", "smallest"])
def test_newton_schulz_gives_singular_values_of_at_most_one(name, arithmetic):
    matrix = MATRICES.get(name, normal(16, 64) * (1e37 if name == "largest" else 1e-35))
    with gpu(arithmetic) as dtype:
        found = orthogonal_factor(matrix.to(CARD, dtype)).cpu().double()
    u, s, vt = torch.linalg.svd(matrix.to(dtype).double(), full_matrices=False)
    significant = s > 0.01 * s[0]  # smaller ones drown in the rounding, which fills their directions with noise
    error = {"float32": 1e-4, "TF32": 5e-3, "bfloat16": 5e-2}[arithmetic]
    assert torch.linalg.svdvals(found).max() < 1 + error
    assert ((u.mT @ found @ vt.mT).diagonal()[significant] > 1 - error).all()
    assert not found[~matrix.any(1)].any()


@pytest.mark.parametrize("arithmetic", ["float32", "TF32"])  # syncs compute in at least float32
@pytest.mark.parametrize("rule", [norm_matched_mean, orthogonalized_mean])
def test_matrices_of_similar_widths_are_reduced_together_as_they_are_alone(rule, arithmetic):
    matrices = [*MATRICES.values(), normal(131, 64), normal(90, 20), normal(9, 1)]  # two blocks; padding; a vector
    pieces = [(torch.stack([x, 0.9 * x]).flatten(1), x.shape[1]) for x in matrices]
    pieces.append((torch.stack([normal(8, 64), torch.zeros(8, 64)]).flatten(1), 64))  # not dense
    with gpu(arithmetic):
        found = reduce_by_width([(x.to(CARD), width) for x, width in pieces], rule).cpu()
    for (x, width), result in zip(pieces, found.split([x.shape[1] for x, _ in pieces]), strict=True):
        mean = x.double().mean(0).view(-1, width)
        expected = rule(x.double().unflatten(1, (-1, width))) if width > 1 else mean
        if torch.linalg.matrix_rank(mean.float()) == min(int(mean.any(1).sum()), width):
            assert (result - expected.flatten()).norm() <= 0.02 * expected.norm()
        else:  # the CPU's eigendecomposition also amplifies rounding here: require the direction, and a bounded length
            assert torch.cosine_similarity(result.double(), mean.flatten(), 0) > 0.2
            assert result.norm() < 1.05 * mean.norm()


@every_arithmetic
@every_matrix
def test_a_table_in_one_tile_gives_the_bits_of_many_tiles(name, arithmetic, monkeypatch):
    monkeypatch.setattr(table, "TILE", 64)
    x = MATRICES[name][:8].flatten().to(ARITHMETICS[arithmetic]).float()
    whole = Table(Uniform(3, bucket=16, fit_range=True), [(7, len(x) - 7)], rows=len(x) // 16 + 2)

    def round_trip(x):
        messages = whole.encode(x, keep_residual=True)
        step_sizes, codes = whole._unpack(messages, x.dtype)  # a row of zeros may have the step size 0 or -0
        return [t.cpu() for t in (step_sizes, x, codes, *whole.decode_segments(messages, x.dtype))]

    with gpu(arithmetic):
        found = round_trip(x.to(CARD, copy=True))
    assert all(map(torch.equal, found, round_trip(x.clone()), strict=True))
    assert found[1].isfinite().all()


@every_arithmetic
@every_matrix
def test_norms_and_drift_are_those_of_the_cpu(name, arithmetic):
    def measure(x):
        return norms([x]).tolist(), float(relative_drift(x.float().flatten(), 2 * x.float().flatten()))

    with gpu(arithmetic) as dtype:
        found = measure(MATRICES[name].to(CARD, dtype))
    assert found == measure(MATRICES[name].to(dtype))


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float8_e4m3fn, torch.bfloat16])
def test_a_tensor_of_several_tiles_has_the_checksum_and_norm_of_the_cpu(dtype):
    x = normal(700, 900).abs().round().to(dtype)  # small integers, whose sum is exact
    with Pretend():
        found = [measure([x.to(CARD)]).item() for measure in (checksums, stored_checksums, norms)]
    assert found == [measure([x]).item() for measure in (checksums, stored_checksums, norms)]


@every_arithmetic
@every_matrix
def test_an_overwrite_is_detected_and_a_step_is_not(name, arithmetic):
    with gpu(arithmetic) as dtype:
        p, detector = nn.Parameter(MATRICES[name].to(CARD, dtype, copy=True)), WeightOverwriteDetector(nn.Module())
        detector.reset([p])
        for overwritten in (False, True):
            p.data.add_(overwritten * (float(MATRICES[name].abs().max()) or 1.0))
            detector.before_update()
            p.data.mul_(0.98)
            detector.after_update()
            detector.evaluate()
            assert bool(detector.overwritten) == overwritten


WITH_PRODUCTS = "lean", "lean_auto", "iso_loco", "sensed_sgd"
"""The presets whose syncs multiply matrices, which is all that TF32 changes."""

COMPARABLE = [name for name in BROAD if limit_against_cpu(CASES[name][0], torch.float32)]


@pytest.mark.parametrize(
    ("name", "arithmetic"),
    [*((name, "bfloat16") for name in COMPARABLE), *((name, "TF32") for name in COMPARABLE if name in WITH_PRODUCTS)],
)
def test_every_preset_ends_near_the_result_of_the_cpu(name, arithmetic):
    def run(device):
        work = partial(train, device=device, dtype=ARITHMETICS[arithmetic], steps=10)
        return together(Workers.simulated(2), lambda workers: work(workers, *CASES[name]))[0]

    with gpu(arithmetic), noise_of_the_cpu():
        found = run(CARD)
    assert distance(found, run("cpu"), train_without_syncs(CASES[name][0], 0, steps=10)) < ROUNDED


@pytest.mark.parametrize(
    ("algorithm", "outputs", "arithmetic"),
    [("lean", 1, "TF32"), ("lean", 2, "TF32"), ("iso_loco", 1, "TF32"), ("lean", 2, "float32")],
)
def test_a_head_of_rank_one_trains_as_on_a_cpu(algorithm, outputs, arithmetic):
    def final_loss(workers, device):
        model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, outputs))
        for seed, p in enumerate(model.parameters()):
            p.data = normal(*p.shape, seed=seed) / 4
        optimizer = torch.optim.Adam(model.to(device).parameters(), 1e-2)
        with local_steps(model, optimizer, algorithm, workers):
            for step in range(30):
                x = normal(32, 16, seed=2 * step + workers.rank).to(device)
                out = model(x)
                loss = ((out[:, 0] - out[:, 1:].sum(1)) - x[:, 0]).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
        return float(loss.detach())

    with gpu(arithmetic):
        found = together(Workers.simulated(2), partial(final_loss, device=CARD))[0]
    assert found < 1.5 * together(Workers.simulated(2), partial(final_loss, device="cpu"))[0] < 0.5


@pytest.mark.parametrize("table", [False, True])
def test_blocks_and_tables_take_the_lengthened_outer_steps_of_the_cpu(table):
    def descend(workers, device, **options):
        model = nn.ParameterList(torch.zeros(shape).to(device) for shape in [(200, 40), (9,), (6, 20), (5, 30)])
        if table:
            model = nn.Embedding.from_pretrained(torch.zeros(9, 8).to(device), freeze=False)
        optimizer = torch.optim.Adam(model.parameters(), 0.01, eps=1.0)  # steps of one size could cancel exactly
        with local_steps(model, optimizer, Lean(2, compressor=Uniform(8) if table else None, **options), workers):
            for _ in range(22):  # the gain starts with the sixth sync
                for p in model.parameters():
                    p.grad = (normal(*p.shape) + normal(*p.shape, seed=1 + workers.rank)).to(device)
                optimizer.step()
        return torch.cat([p.detach().flatten() for p in model.parameters()]).cpu()

    def run(device, **options):
        return together(Workers.simulated(2), partial(descend, device=device, **options))[0]

    with gpu("float32"):
        found = run(CARD)
    torch.testing.assert_close(found, run("cpu"), rtol=0, atol=1e-4)
    assert found.norm() > 1.1 * run("cpu", match_progress=False).norm()


@pytest.mark.parametrize("captures", [False, True])
def test_updates_by_hand_are_synced_unless_a_cuda_graph_is_captured(captures):
    def update_by_hand(workers):
        model = nn.Linear(8, 8).to(CARD)
        with local_steps(model, torch.optim.SGD(model.parameters()), "local_sgd", workers) as steps:
            for _ in range(40):
                model(torch.ones(8).to(CARD))
                for p in model.parameters():
                    p.detach().add_(0.01)
        assert bool(steps.report.count) != captures

    with gpu("float32"), patch.object(torch.cuda, "is_current_stream_capturing", lambda: captures):
        together(Workers.simulated(2), update_by_hand)
