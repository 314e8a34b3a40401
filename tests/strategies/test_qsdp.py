"""QSDP inside FSDP2: what travels, what the ranks see, and that training comes to the same."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from lightning_slowmo import QSDP, SlowMoModelParallelStrategy
from lightning_slowmo.compression import seeded_generator
from tests.harness import run, run_trainers
from tests.strategies.models import L, trainer

SIZE = 4


class Net(nn.Module):
    """Blocks with a norm and biases; 30 rows are no multiple of 4, and 2 rows leave some ranks without any."""

    def __init__(self, width=30, unused=False):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.blocks = nn.ModuleList([nn.Sequential(nn.Linear(64, width), nn.LayerNorm(width), nn.Tanh())])
            self.blocks.append(nn.Sequential(nn.Linear(width, 2 * width), nn.Tanh(), nn.Linear(2 * width, width)))
            self.blocks.append(nn.Sequential(nn.Linear(width, 2), nn.Linear(2, width)))
            self.head = nn.Linear(width, 10)
            self.unused = nn.Linear(width, width) if unused else None

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def sharded(qsdp=None, dtype=torch.float32, policy=None, reshard=True, by_block=True, **options):
    """A model, and the source of its noise."""
    model = Net(**options).to(dtype)
    arguments = {"mp_policy": policy or MixedPrecisionPolicy(), "reshard_after_forward": reshard}
    for part in (*model.blocks, model) if by_block else (model,):
        fully_shard(part, mesh=init_device_mesh("cpu", (SIZE,)), **arguments)
    return model, qsdp.apply(model) if qsdp else None


def batch(rank, dtype=torch.float32):
    x = torch.randn(16, 64, generator=seeded_generator(11, rank)).to(dtype)
    return x, torch.randint(10, (16,), generator=seeded_generator(12, rank))


def backward(model, x, y):
    nn.functional.cross_entropy(model(x).float(), y).backward()


def whole(tensors):
    return torch.cat([t.full_tensor().detach().double().flatten() for t in tensors])


def steps(model, rank, count):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for step in range(count):
        optimizer.zero_grad()
        backward(model, *batch(rank + 100 * step))
        optimizer.step()


def seen(rank):
    """A weight and a bias in the forward and backward pass of two steps, on this rank, beside the owner's."""
    model, _ = sharded(QSDP(weight_bits=5, bucket=64))
    layer, weights = model.blocks[1][0], []

    def look(*_):
        weights.append([p.detach().clone() for p in layer.parameters()])

    model.blocks[1].register_forward_pre_hook(look)
    model.blocks[1].register_full_backward_hook(look)
    owner = []
    for _ in range(2):
        owner.append([p.full_tensor().detach().clone() for p in layer.parameters()])
        steps(model, rank, 1)
    return weights, owner


def near_fsdp(rank):
    """The weights after three steps, without rounding and with less and less of it."""
    ends = []
    for qsdp in (None, QSDP(None, None), QSDP(16, 16), QSDP()):
        model, _ = sharded(qsdp)
        steps(model, rank, 3)
        ends.append(whole(model.parameters()))
    return ends


def mean_gradient(rank, draws=128):
    """The mean of this rank's gradients over many roundings, beside the exact ones."""

    def own(model):
        model.zero_grad()
        backward(model, *batch(rank, torch.float64))
        return torch.cat([p.grad.to_local().flatten() for p in model.parameters()])

    exact = own(sharded(dtype=torch.float64)[0])
    model, _ = sharded(QSDP(weight_bits=None, gradient_bits=3, bucket=64), dtype=torch.float64, by_block=False)
    drawn = torch.stack([own(model) for _ in range(draws)])
    return exact, drawn.mean(0), drawn.std(0), draws


def traffic(rank):
    """Bytes that the collectives of this process were given, beside what lengths alone predict."""
    handed, found = [], {}
    gather, exchange = dist.all_gather_single, dist.all_to_all_single
    dist.all_gather_single = lambda out, own, **o: (handed.append(own.numel()), gather(out, own, **o))
    dist.all_to_all_single = lambda out, own, **o: (handed.append(own.numel() / SIZE), exchange(out, own, **o))
    try:
        for qsdp, itemsize in ((QSDP(), 4), (QSDP(4, 3), 4), (QSDP(), 2)):
            policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16) if itemsize == 2 else None
            model, _ = sharded(qsdp, policy=policy, width=256)
            expected = 0.0
            for p in model.parameters():
                length = -(-p.shape[0] // SIZE) * (p.numel() // p.shape[0])
                if p.dim() < 2:
                    expected += 3 * itemsize * length
                else:  # weights are gathered for the forward and for the backward pass
                    expected += (2 * qsdp.weight_bits + qsdp.gradient_bits) * length / 8 + 20 * -(-length // 1024)
            handed.clear()
            backward(model, *batch(rank))
            found[f"{qsdp} {itemsize}"] = sum(handed), expected
    finally:
        dist.all_gather_single, dist.all_to_all_single = gather, exchange
    return found


def other_uses(rank):
    """Gradients with rounding and without it, where FSDP2 is used in other ways."""
    found = {}
    for name, arguments in {
        "bf16": {"policy": MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)},
        "fp16": {"policy": MixedPrecisionPolicy(torch.float16, torch.float16)},
        "unused": {"unused": True},
        "not resharded": {"reshard": False},
    }.items():
        pair = [sharded(qsdp, **arguments)[0] for qsdp in (QSDP(), None)]
        for model in pair:
            for last in (False, True):  # gradients accumulate
                model.set_requires_gradient_sync(last)
                backward(model, *batch(rank))
        found[name] = [whole(p.grad for p in model.parameters() if p.grad is not None) for model in pair]
    model, _ = sharded(QSDP())
    x, y = batch(rank)
    backward(model, x / (rank != 1), y)
    found["infinity"] = [bool(p.grad.full_tensor().isfinite().all()) for p in model.parameters()]
    return found


# A real task ----------------------------------------------------------------------------------------------------------


STEPS, SEEDS = 100, 6
BITS = {"32/32": None, "8/8": QSDP(8, 8), "4/4": QSDP(4, 4), "1/2": QSDP(1, 2)}


def train_digits(rank, seed, quantized):
    """Cross-entropy on the 357 images that are held out, and how many of them are read wrongly."""
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    x, y = torch.tensor(images, dtype=torch.float32) / 16, torch.tensor(labels)
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 10))
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    if quantized is not None:
        quantized.apply(model)
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    order = torch.randperm(1440, generator=seeded_generator(seed))
    for step in range(STEPS):
        chosen = order[(64 * step + 32 * rank + torch.arange(32)) % 1440]
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[chosen]), y[chosen]).backward()
        optimizer.step()
    whole = {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}  # what would be saved
    plain = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 10))
    plain.load_state_dict(whole)
    with torch.no_grad():
        logits = plain(x[1440:])
    return nn.functional.cross_entropy(logits, y[1440:]).item(), (logits.argmax(1) != y[1440:]).sum().item()


def digits(rank):
    return {bits: [train_digits(rank, seed, qsdp) for seed in range(SEEDS)] for bits, qsdp in BITS.items()}


CHECKS = (seen, near_fsdp, mean_gradient, traffic, other_uses)


def check_all(rank):
    return {check.__name__: check(rank) for check in CHECKS}


@pytest.fixture(scope="module")
def found():
    return run(SIZE, check_all)


@pytest.mark.processes
def test_all_ranks_see_the_same_weights_within_half_a_step_of_the_owners(found):
    for results in found:
        weights, owner = results["seen"]
        assert len(weights) == 4
        for place, (weight, bias) in enumerate(weights):
            exact, exact_bias = owner[place // 2]
            assert weight.equal(found[0]["seen"][0][place - place % 2][0])  # in the backward pass the forward's
            assert 0 < (weight - exact).abs().max() <= (exact.max() - exact.min()) / 31 / 2
            assert bias.equal(exact_bias)


@pytest.mark.processes
def test_qsdp_equals_fsdp_without_quantization_and_is_close_with_16_bits(found):
    for results in found:
        plain, none, sixteen, eight = results["near_fsdp"]
        assert plain.equal(none)
        near, far = ((plain - each).abs().max().item() for each in (sixteen, eight))
        assert 0 < near < 1e-3
        assert near < far / 10


@pytest.mark.processes
def test_quantized_gradients_are_unbiased(found):
    scores, off = [], 0
    for results in found:
        exact, mean, deviation, draws = results["mean_gradient"]
        noisy = deviation > 1e-12
        off += int(((mean - exact)[~noisy].abs() > 1e-12).sum())
        scores.append((mean - exact)[noisy] / (deviation[noisy] / draws**0.5))
    scores = torch.cat(scores)
    assert len(scores) > 3000
    assert off < 4  # near a level, an element may be rounded to it in all draws
    assert (scores.abs() > 4).float().mean() < 2e-3  # some are rarely rounded the other way: their deviation is a guess
    assert scores.mean().abs() < 0.1
    assert scores.std().item() == pytest.approx(1, abs=0.15)


@pytest.mark.processes
def test_bytes_are_as_predicted(found):
    for results in found:
        for name, (handed, expected) in results["traffic"].items():
            assert handed == pytest.approx(expected, rel=0.02), name


@pytest.mark.processes
def test_qsdp_supports_the_options_of_fsdp(found):
    for results in found:
        uses = results["other_uses"]
        assert not any(uses.pop("infinity"))
        for name, (ours, exact) in uses.items():
            assert 0 < (ours - exact).norm() / exact.norm() < 0.05, name


class Validated(L.LightningModule):
    """Records its outputs in validation. Its learning rate is 0."""

    def __init__(self):
        super().__init__()
        self.net, self.outputs = Net(), []

    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, x, _):
        return self.net(x).sum()

    def validation_step(self, x, _):
        self.outputs.append(self.net(x).tolist())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.0)


def validations(rank):
    def outputs(qsdp, fits):
        module, loader = Validated(), torch.utils.data.DataLoader(batch(rank)[0], batch_size=16)
        running = trainer(2, SlowMoModelParallelStrategy("allreduce", workers=1, qsdp=qsdp), max_epochs=1)
        if fits:
            running.fit(module, loader, loader)
        else:
            running.validate(module, loader, verbose=False)
        return module.outputs

    return outputs(QSDP(), fits=True), outputs(QSDP(), fits=False), outputs(None, fits=False)


@pytest.mark.processes
def test_validate_without_fit_sees_the_rounded_weights_as_within_fit():
    for within_fit, alone, exact in run_trainers(2, validations):
        assert within_fit == alone != exact


@pytest.mark.slow
@pytest.mark.processes
def test_with_eight_bits_digits_are_learned_as_well_as_in_full_precision():
    found = {bits: torch.tensor(results) for bits, results in run(2, digits, limit=600)[0].items()}
    print("\n| bits | held-out loss | wrong of 357 |\n|---|---|---|")
    for bits, results in found.items():
        cells = [f"{column.mean():.4f} ± {column.std():.4f}" for column in results.T]
        print(f"| {bits} | {' | '.join(cells)} |")
    plain, spread = found["32/32"].mean(0), found["32/32"].std(0)
    assert plain[0] < 0.5  # of 2.3 at the start
    assert ((found["8/8"].mean(0) - plain).abs() < spread).all()
    assert found["1/2"].mean(0)[0] > (plain + 3 * spread)[0]  # too few bits would be seen


@pytest.mark.parametrize("options", [{"weight_bits": 0}, {"gradient_bits": 1}, {"weight_bits": 8.5}, {"bucket": 0}])
def test_bad_options_are_refused(options):
    [(name, value)] = options.items()
    with pytest.raises(ValueError, match=rf"{name} must be .*, got {value}"):
        QSDP(**options)


def test_a_model_without_shards_is_refused():
    with pytest.raises(ValueError, match="Linear has no fully_shard module"):
        QSDP().apply(nn.Linear(2, 2))
