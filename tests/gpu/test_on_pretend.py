"""On a pretend GPU, everything computes what it does on a CPU, and the host waits for the GPU only where it must."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.plugins.precision import MixedPrecision
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch.nn.utils import clip_grad_norm_
from torch.utils._pytree import tree_leaves

from benchmarks.emulated_gpu.device import CARD, Pretend, PretendAccelerator
from lightning_slowmo import (
    AllReduce,
    DiLoCo,
    Gossip,
    LocalSGD,
    SimulatedStrategy,
    SlowMo,
    Workers,
    local_steps,
    together,
)
from lightning_slowmo.commands.check.shortened import inner_optimizer
from lightning_slowmo.compression import seeded_generator
from tests.compression.cases import COMPRESSORS, vector
from tests.gpu.cases import BROAD, CASES, noise_of_the_cpu, train
from tests.strategies import simulated_fits as simulated
from tests.strategies.models import Regression, data, distance, numbers, trainer

TOLERANCE = 1e-9


@pytest.fixture
def deterministic():
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


# The tool -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda gpu, cpu: gpu + cpu, RuntimeError),
        (lambda gpu, cpu: torch.stack([gpu.sum(), cpu.sum()]), RuntimeError),
        (lambda gpu, cpu: cpu.sum().add_(gpu.sum()), RuntimeError),
        (lambda gpu, cpu: gpu + torch.ones(2, device="cuda:0"), RuntimeError),
        (lambda gpu, cpu: gpu + torch.ones(2, device="cuda"), RuntimeError),
        (lambda gpu, cpu: gpu + cpu.to("cuda"), RuntimeError),
        (lambda gpu, cpu: gpu + gpu.to("cuda:0"), RuntimeError),
        (lambda gpu, cpu: cpu[gpu.long()], RuntimeError),
        (lambda gpu, cpu: gpu.uniform_(generator=torch.Generator()), RuntimeError),
        (lambda gpu, cpu: cpu.uniform_(generator=torch.Generator(CARD)), RuntimeError),
        (lambda gpu, cpu: gpu.numpy(), TypeError),
        (lambda gpu, cpu: torch.bincount(gpu.long(), gpu), RuntimeError),
    ],
)
def test_the_emulated_gpu_refuses_what_a_real_one_does(mistake, error, deterministic):
    with Pretend(), pytest.raises(error):
        mistake(torch.ones(2, device=CARD), torch.ones(2))


def test_the_emulated_gpu_draws_other_numbers_than_the_cpu_from_the_same_seed():
    with Pretend():
        devices = "cpu", CARD, CARD
        cpu, gpu, again = (torch.rand(4, generator=seeded_generator(1, device=d), device=d).tolist() for d in devices)
    assert cpu != gpu == again


def test_the_emulated_gpu_counts_how_often_the_host_waits():
    with Pretend() as card:
        cpu, gpu = torch.ones(2), torch.ones(2, device=CARD)
        for action, waits in [
            (lambda: (gpu + 1) * cpu.sum(), 0),
            (lambda: gpu.copy_(gpu + 1), 0),
            (lambda: gpu.to("cpu", non_blocking=True), 0),
            (lambda: gpu.to(CARD), 0),
            (lambda: gpu.cpu(), 1),
            (lambda: cpu.copy_(gpu), 1),
            (lambda: gpu.copy_(cpu), 1),
            (lambda: torch._foreach_copy_([cpu], [gpu]), 1),
            (lambda: gpu.sum().item(), 1),
            (lambda: gpu[gpu > 1], 1),
            (lambda: torch.tensor([1.0], device=CARD), 1),
        ]:
            before = card.waits
            action()
            assert card.waits - before == waits
        arrived = torch.cuda.Event()
        for action, waits in [(lambda: None, 1), (lambda: gpu + 1, 0)]:
            before = card.waits
            arrived.record(torch.cuda.current_stream(CARD))
            action()
            arrived.synchronize()
            assert card.waits - before == waits


# Equal to the CPU -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", BROAD)
def test_every_preset_trains_a_model_of_mixed_dtypes(name):
    def run(workers):
        algorithm, options = CASES[name]
        dtypes = torch.bfloat16, torch.float32, torch.float32, torch.bfloat16
        weights = [torch.nn.Parameter(torch.ones(3, 4, dtype=dtype, device=CARD)) for dtype in dtypes]
        optimizer = inner_optimizer(algorithm, weights, lr=0.1)
        with local_steps(torch.nn.ParameterList(weights), optimizer, algorithm, workers, **options):
            for _ in range(7):
                for p in weights:
                    p.grad = p.detach() + workers.rank
                optimizer.step()
        return torch.stack([p.detach().cpu().float() for p in weights])

    with Pretend():
        first, second = together(Workers.simulated(2), run)
    assert torch.equal(first, second)
    assert first.mean() < 1


def test_an_outer_adam_whose_steps_are_counted_on_the_gpu_continues_after_a_resume():
    def run(device, **options):
        algorithm = DiLoCo(sync_every=4, outer_optimizer=partial(torch.optim.Adam, lr=0.01, **options))
        return together(Workers.simulated(2), lambda own: train(own, algorithm, {}, device, steps=12))

    expected = run("cpu")
    with Pretend():
        found = run(CARD, capturable=True)
    for one, other in zip(found, expected, strict=True):
        assert all(torch.allclose(a, b, rtol=0, atol=1e-6) for a, b in zip(one, other, strict=True))


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
def test_every_compressor_matches_its_result_on_a_cpu(compressor):
    segments = (300, 0, 1, 64, 7, 512)
    x = vector(segments, torch.float64)
    with Pretend(), noise_of_the_cpu():
        payloads = [compressor.compress(each, segments, seeded_generator(1)) for each in (x, x.to(CARD))]
        decoded = [compressor.decompress(payload, segments, x.dtype) for payload in payloads]
    assert torch.equal(payloads[0], payloads[1].cpu())
    assert torch.equal(decoded[0], decoded[1].cpu())


def test_checkpoints_go_from_gpu_to_cpu_and_back(tmp_path):
    def fit(steps, **options):
        strategy = SimulatedStrategy(SlowMo(sync_every=4), 2, offload_slow_state="cpu")
        return numbers(simulated.fit_steps(strategy, 1, range(2), steps, **options)[0])

    whole = fit(8, callbacks=[simulated.SaveAt(tmp_path / "cpu", 3)])
    with Pretend():
        card = {"accelerator": PretendAccelerator()}
        assert distance(fit(8, callbacks=[simulated.SaveAt(tmp_path / "gpu", 3)], **card), whole) < TOLERANCE
        for path in ("cpu", "gpu"):
            assert distance(fit(8, resume=tmp_path / path, **card), whole) < TOLERANCE
    assert distance(fit(8, resume=tmp_path / "gpu"), whole) < TOLERANCE


# The host does not wait -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "algorithm", [None, LocalSGD(99), SlowMo(sync_every=99), AllReduce(), Gossip(overlap=1)], ids=str
)
def test_the_host_waits_in_no_step_of_a_plain_loop(algorithm):
    def loop(workers):
        model = torch.nn.Linear(3, 1).to(CARD)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        waits = []
        with local_steps(model, optimizer, algorithm, workers) if algorithm else nullcontext():
            for _ in range(16):
                model(torch.ones(2, 3, device=CARD)).square().mean().backward()
                clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
                waits.append(card.waits)
        return waits[-2] - waits[8]  # between the checks of the guard at syncs 8 and 16, which wait

    with Pretend() as card:
        assert together(Workers.simulated(2), loop) == [0, 0]


@pytest.mark.parametrize("unscale", [False, True])
def test_a_scaler_that_finds_an_overflow_on_one_worker_skips_the_step_on_all(unscale):
    def loop(workers):
        model = torch.nn.Linear(3, 1).to(CARD)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        scaler, models = torch.amp.GradScaler("cpu", init_scale=4.0), []
        with local_steps(model, optimizer, AllReduce(), workers):
            for step in range(4):
                loss = model(torch.full((2, 3), workers.rank + 1.0, device=CARD)).square().mean()
                scaler.scale(loss * torch.inf if (workers.rank, step) == (1, 2) else loss).backward()
                if unscale:
                    scaler.unscale_(optimizer)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                models.append(model.weight.detach().cpu())
        assert not hasattr(optimizer, "_step_supports_amp_scaling")
        return torch.stack(models)

    with Pretend():
        one, other = together(Workers.simulated(2), loop)
    assert torch.equal(one, other)
    assert one.isfinite().all()
    assert (one.diff(dim=0).abs().sum((1, 2)) > 0).tolist() == [True, False, True]


class Waits(Callback):
    """Notes after each batch how often the host has waited for the GPU."""

    def __init__(self, card):
        self.card, self.counts = card, []

    def on_train_batch_end(self, *_):
        self.counts.append(self.card.waits)


@pytest.mark.parametrize("options", [{"gradient_clip_val": 0.5}, {"plugins": "scaler"}], ids=str)
def test_a_local_step_of_a_trainer_waits_as_often_as_without_this_package(options):
    def waits(strategy):
        with Pretend() as card:
            scaler = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=1.0))
            given = options | ({"plugins": scaler} if "plugins" in options else {})
            counting = Waits(card)
            trainer(1, strategy, accelerator=PretendAccelerator(), callbacks=[counting], max_epochs=1, **given).fit(
                Regression(), data(0, examples=64)
            )
        return counting.counts[6] - counting.counts[2]  # the last batch of an epoch is another matter

    alone = waits(SingleDeviceStrategy(CARD))
    assert waits(SimulatedStrategy(LocalSGD(99), 2)) == 2 * alone + 4  # per batch, whether Waits has changed weights


@pytest.mark.parametrize("workers", [1, 3])
def test_nothing_stays_on_the_gpu_after_a_fit(workers):
    with Pretend():
        strategy = SimulatedStrategy(SlowMo(sync_every=4), workers)
        fitting = trainer(1, strategy, accelerator=PretendAccelerator(), max_epochs=2)
        fitting.fit(Regression(momentum=0.9), data(0, examples=64))
    state = [[*running.state.values()] for engine in strategy.engines for running in engine.runtimes]
    others = [[replica.values, replica.gradients] for replica in strategy.replicas]
    others += [[*own.values()] for replica in strategy.replicas for _, name, own in replica.swapped if name == "state"]
    kept = [t for t in tree_leaves([state, others]) if isinstance(t, torch.Tensor)]
    assert len(kept) >= 8 * workers
    assert {t.device.type for t in kept} == {"cpu"}
    assert strategy.report.count > 0
