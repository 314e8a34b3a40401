"""Workers of four processes that hold shards, under the Trainer: they do what whole models do."""

import copy
import warnings
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

from lightning_slowmo import (
    DESLOC,
    QSDP,
    DiLoCo,
    Gossip,
    IsoLoCo,
    Lean,
    LocalSGD,
    SlowMo,
    SlowMoModelParallelStrategy,
    SQuARM,
    Workers,
    local_steps,
)
from lightning_slowmo.engine.engine import Engine
from tests.harness import busy, run, run_trainers
from tests.on_workers import simulate
from tests.strategies.models import L, all_finite, distance, trainer

WORDS, WIDTH, BATCHES, VALIDATED, CLIP = 7, 5, 5, 2, 0.5
SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9)
ADAM = partial(torch.optim.AdamW, lr=0.02)


def batch(worker, step, place=0, places=1):
    """The share of a worker's batch that one of its data-parallel processes gets."""
    return torch.randint(WORDS, (12,), generator=torch.Generator().manual_seed(100 * step + worker))[place::places]


class Module(L.LightningModule):
    """Has uneven and empty shards, tied weights, a frozen parameter and a moving teacher, in float64."""

    def __init__(self, optimizer=SGD, number=0):
        super().__init__()
        self.optimizer, self.number, self.validated, self.poisoned = optimizer, number, [], False
        self.reduces, self.reduced = False, set()
        self.words, self.norm = nn.Embedding(WORDS, WIDTH), nn.LayerNorm(WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 6), nn.Linear(6, WIDTH)
        self.score, self.out = nn.Linear(WIDTH, 1), nn.Linear(WIDTH, WORDS)
        self.scale = nn.Parameter(torch.rand(3), requires_grad=False)
        self.register_buffer("seen", torch.zeros(()))
        self.out.weight = self.words.weight
        self.teacher = copy.deepcopy(self.norm).requires_grad_(False)
        self.double()
        generator = torch.Generator().manual_seed(4)
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.copy_(torch.randn(parameter.shape, generator=generator) / 2)

    def configure_model(self):
        mesh = getattr(self, "_device_mesh", None)
        if mesh is None or hasattr(self.words.weight, "to_local"):
            return
        if mesh["tensor_parallel"].size() > 1:
            parallelize_module(self, mesh["tensor_parallel"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        for part in (self.score, self):
            fully_shard(part, mesh=mesh["data_parallel"])

    def forward(self, tokens):
        hidden = self.words(tokens)
        hidden = self.norm(hidden + self.down(torch.tanh(self.up(hidden))))
        loss = nn.functional.cross_entropy(self.out(hidden), (tokens * 3 + 1) % WORDS)
        return loss + (self.score(hidden) * self.scale.sum() - 1).square().mean()

    def training_step(self, tokens, _):
        if self.reduces:
            self.reduced.add(float(self.trainer.strategy.reduce(torch.tensor(float(self.global_rank)))))
        return self(tokens) * (float("nan") if self.poisoned and self.trainer.global_step == 5 else 1)

    def on_train_start(self):
        self.started = numbers(self)

    def on_train_batch_start(self, *_):
        self.seen += self.number
        with torch.no_grad():
            for own, other in zip(self.norm.parameters(), self.teacher.parameters(), strict=True):
                other.lerp_(own, 0.1)

    def validation_step(self, tokens, _):
        self.validated.append(float(self(tokens)))

    def configure_optimizers(self):
        return self.optimizer([p for p in self.parameters() if p.requires_grad])


def numbers(module):
    """All parameters and buffers, whole, as lists that can be compared bit by bit."""
    whole = [t.full_tensor() if hasattr(t, "full_tensor") else t for t in module.state_dict().values()]
    return [t.detach().double().flatten().tolist() for t in whole]


SLOWMO = SlowMo(sync_every=3)
LIKE_WHOLE_MODELS = {
    "SGD": {"save": "folder"},
    "weighted": {"weights": (1, 3), "local_metrics": True},
    "gossip": {"algorithm": SlowMo(Gossip(overlap=1), sync_every=4)},
    "three periods": {"algorithm": DESLOC(2, first_every=4, second_every=8), "optimizer": ADAM},
    "two dimensions": {"sizes": (1, 2, 2), "optimizer": ADAM, "save": "file", "save_distributed_checkpoint": False},
}
OTHERS = {
    "folder resumed": {"resume": "folder"},
    "ended resumed": {"resume": "folder", "at": "ended"},
    "file resumed": {**LIKE_WHOLE_MODELS["two dimensions"], "save": None, "resume": "file"},
    "other sizes": {"sizes": (1, 4, 1), "resume": "folder", "steps": BATCHES + 1},
    "poisoned": {"poisoned": True, "on_nonfinite": "skip"},
    "fewer batches": {"batches": (5, 4, 3, 3)},  # for one process of the first worker, and for all of the second
    "rounded": {"qsdp": QSDP(), "save": "rounded"},
    "rounded resumed": {"qsdp": QSDP(), "resume": "rounded"},
}
FITS = LIKE_WHOLE_MODELS | OTHERS


def on_whole_models(algorithm=SLOWMO, optimizer=SGD, sizes=(2, 2, 1), weights=(1, 1), **_):
    """What workers with whole models and whole batches do, in a plain loop."""

    def one(workers):
        module = Module(optimizer, workers.rank)
        steps = module.configure_optimizers()
        engine = Engine(algorithm, [steps], workers, module, defer_outer_step=True, weight=weights[workers.rank])
        for step in range(2 * BATCHES):
            engine.before_batch()
            module.on_train_batch_start()
            steps.zero_grad()
            module(batch(workers.rank, step % BATCHES)).backward()
            engine.after_backward()
            nn.utils.clip_grad_norm_(module.parameters(), CLIP)
            steps.step()
            engine.after_step()
            if step % BATCHES == BATCHES - 1:
                with engine.consensus(), torch.no_grad():
                    for number in range(VALIDATED):
                        module.validation_step(batch(9, number), number)
        engine.finish()
        return numbers(module), module.validated, engine.total.count

    return simulate(sizes[0], one)[0]


def fit(
    rank,
    folder,
    algorithm=SLOWMO,
    optimizer=SGD,
    sizes=(2, 2, 1),
    save=None,
    resume=None,
    at="step=5",
    batches=(BATCHES,) * 4,
    steps=-1,
    poisoned=False,
    weights=(1, 1),
    **options,
):
    worker, place = divmod(rank, sizes[1] * sizes[2])
    module = Module(optimizer, worker + 100 * place)
    module.poisoned, module.reduces = poisoned and rank == 2, "local_metrics" in options
    place, places = place // sizes[2], sizes[1]
    strategy = SlowMoModelParallelStrategy(
        algorithm, *sizes, sync_timeout=60 * busy(), weight=weights[worker], **options
    )
    saving = [ModelCheckpoint(f"{folder}/{save}", "{step}", save_top_k=-1, every_n_train_steps=BATCHES)] if save else []
    fitting = trainer(
        4, strategy, callbacks=saving, enable_checkpointing=bool(save), gradient_clip_val=CLIP, max_steps=steps
    )
    loaders = [
        DataLoader([batch(*own, step, *shares) for step in range(count)], batch_size=None)
        for own, shares, count in (((worker,), (place, places), batches[rank]), ((9,), (), VALIDATED))
    ]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitting.fit(module, *loaders, ckpt_path=f"{folder}/{resume}/{at}.ckpt" if resume else None)
    assert module.reduced == ({rank} if module.reduces else set())
    if save:
        fitting.save_checkpoint(f"{folder}/{save}/ended.ckpt")
    texts = [str(warning.message) for warning in caught]
    return numbers(module), module.validated, strategy.report.count, texts, getattr(module, "started", None)


def fit_all(rank, folder):
    return {name: fit(rank, folder, **options) for name, options in FITS.items()}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sharded")
    return folder, run_trainers(4, fit_all, str(folder))


@pytest.mark.processes
@pytest.mark.parametrize("name", LIKE_WHOLE_MODELS)
def test_sharded_workers_train_as_unsharded_ones(trained, name):
    end, validated, syncs = on_whole_models(**LIKE_WHOLE_MODELS[name])
    assert distance(end, numbers(Module())) > 1e-2
    for found in trained[1]:
        assert distance(found[name][0], end) < 1e-12
        assert found[name][1] == pytest.approx(validated, rel=0, abs=1e-12)
        assert found[name][2] == syncs


def train_plainly(rank):
    """What :func:`fit` does, in a loop without a Trainer."""
    worker, place = divmod(rank, 2)
    module = Module(SGD, worker + 100 * place)
    mesh = init_device_mesh("cpu", (2, 2, 1), mesh_dim_names=("worker", "data_parallel", "tensor_parallel"))
    module._device_mesh = mesh["data_parallel", "tensor_parallel"]
    module.configure_model()
    optimizer = module.configure_optimizers()
    with pytest.raises(ValueError, match="needs whole tensors, not shards"), local_steps(module, optimizer, "iso_loco"):
        pass
    with pytest.raises(ValueError, match="sharded across workers"), local_steps(module, optimizer, "lean"):
        pass
    workers = Workers.from_world(per_node=2)
    with local_steps(module, optimizer, SLOWMO, workers) as steps:
        for step in range(2 * BATCHES):
            steps.engine.before_batch()  # before the hook, as in a Trainer
            module.on_train_batch_start()
            module(batch(worker, step % BATCHES, place, 2)).backward()
            nn.utils.clip_grad_norm_(module.parameters(), CLIP)
            optimizer.step()
            optimizer.zero_grad()
            if step % BATCHES == BATCHES - 1:
                with torch.no_grad():
                    module(batch(9, 0))  # FSDP2 keeps what it has gathered for this
                with steps.consensus(), torch.no_grad():
                    for number in range(VALIDATED):
                        module.validation_step(batch(9, number), number)
    resting = torch.optim.SGD(module.parameters(), lr=0.0)
    with local_steps(module, resting, LocalSGD(1, overlap=1), workers) as steps:
        module(batch(worker, 0, place, 2)).backward()
        resting.step()
    return numbers(module), module.validated, steps.report.largest_drift


@pytest.mark.processes
def test_a_plain_loop_trains_shards_as_whole_models():
    """Workers that are equal have no drift, although their processes hold other shards."""
    end, validated, _ = on_whole_models()
    for found in run(4, train_plainly):
        assert found[2] < 1e-12
        assert distance(found[0], end) < 1e-12
        assert found[1] == pytest.approx(validated, rel=0, abs=1e-12)


@pytest.mark.processes
def test_a_resume_in_the_middle_of_a_period_is_bit_exact(trained):
    for found in trained[1]:
        for name, resumed in {"SGD": "folder resumed", "two dimensions": "file resumed"}.items():
            assert found[resumed][0] == found[name][0]
            assert found[resumed][1] == found[name][1][VALIDATED:]


@pytest.mark.processes
def test_a_checkpoint_after_fit_has_the_full_state(trained):
    for found in trained[1]:
        assert found["ended resumed"][0] == found["SGD"][0]
        assert not any("esuming from the averaged" in text for text in found["ended resumed"][3])


@pytest.mark.processes
def test_another_number_of_workers_resumes_from_the_averaged_model(trained):
    folder, found = trained
    dcp_to_torch_save(folder / "folder/step=5.ckpt", folder / "whole.pt")
    saved = torch.load(folder / "whole.pt", weights_only=True)["state_dict"]
    mean = [saved[name].double().flatten().tolist() for name in Module().state_dict()]
    for *_, started in (each["other sizes"] for each in found):
        assert started == mean
    assert any("saved by 2 workers and is resumed by 1" in text for text in found[0]["other sizes"][3])


@pytest.mark.processes
def test_a_single_file_checkpoint_is_an_ordinary_one(trained):
    path = trained[0] / "file/step=10.ckpt"
    module = Module.load_from_checkpoint(path, weights_only=True)
    assert distance(numbers(module), trained[1][0]["two dimensions"][0]) < 1e-12
    optimizer = ADAM([p for p in module.parameters() if p.requires_grad])
    optimizer.load_state_dict(torch.load(path, weights_only=True)["optimizer_states"][0])
    assert optimizer.state[module.words.weight]["exp_avg"].shape == (WORDS, WIDTH)


@pytest.mark.processes
def test_nan_in_one_worker_is_skipped_by_all_of_its_processes(trained):
    ends = [found["poisoned"][0] for found in trained[1]]
    assert all(end == ends[0] for end in ends)
    assert all_finite(ends[0])
    assert any("of rank 2, 3 have become NaN" in text for text in trained[1][0]["poisoned"][3])


@pytest.mark.processes
def test_workers_may_have_different_numbers_of_batches(trained):
    found = [found["fewer batches"] for found in trained[1]]
    assert all(each[:3] == found[0][:3] for each in found)
    assert found[0][0] != trained[1][0]["SGD"][0]  # the shorter loaders repeat their own batches


@pytest.mark.processes
def test_qsdp_trains_nearly_the_same_and_resumes_bit_for_bit(trained):
    for found in trained[1]:
        assert 1e-6 < distance(found["rounded"][0], found["SGD"][0]) < 0.1
        assert found["rounded resumed"][0] == found["rounded"][0] == trained[1][0]["rounded"][0]


# Without processes ----------------------------------------------------------------------------------------------------


def test_names_are_registered():
    for name, algorithm in {"slowmo_fsdp": SlowMo(), "diloco_fsdp": DiLoCo(), "lean_fsdp": Lean()}.items():
        strategy = L.Trainer(strategy=name, accelerator="cpu", devices=1, logger=False).strategy
        assert isinstance(strategy, SlowMoModelParallelStrategy)
        assert strategy.algorithm == algorithm


@pytest.mark.parametrize("algorithm", ["apmsqueeze", "sketched_sgd", IsoLoCo(), SlowMo(SQuARM())], ids=str)
def test_algorithms_that_need_whole_tensors_are_refused(algorithm):
    with pytest.raises(ValueError, match="needs whole tensors, not shards"):
        SlowMoModelParallelStrategy(algorithm)


@pytest.mark.parametrize("sizes", [{"workers": 2}, {"workers": 0}, {"data_parallel_size": 2}])
def test_mesh_sizes_must_multiply_to_the_world_size(sizes):
    strategy = SlowMoModelParallelStrategy(**sizes)
    with pytest.raises(ValueError, match=r"must be the number of processes, 1\."):
        trainer(1, strategy).fit(Module(), DataLoader([batch(0, 0)], batch_size=None))


def test_shards_that_a_policy_keeps_on_the_cpu_are_exchanged_there(monkeypatch):
    """A group for GPUs alone does not know the CPU."""

    class Found(Exception):
        pass

    def from_world(timeout, device, backend, **_):
        raise Found(f"{device} {backend}")

    strategy = SlowMoModelParallelStrategy("slowmo", process_group_backend="nccl")
    strategy._device_mesh = SimpleNamespace(size=lambda: 1)
    strategy.parallel_devices, strategy.cluster_environment = [torch.device("cuda", 0)], LightningEnvironment()
    monkeypatch.setattr(ModelParallelStrategy, "setup", lambda *_: None)
    monkeypatch.setattr(Workers, "from_world", from_world)
    trainer = {"state": SimpleNamespace(fn="fit"), "strategy": strategy, "checkpoint_callbacks": []}
    for module, expected in ((nn.Linear(2, 2), "cpu None"), (nn.Identity(), "cuda:0 nccl")):
        with pytest.raises(Found, match=expected):
            strategy.setup(SimpleNamespace(lightning_module=module, **trainer))
