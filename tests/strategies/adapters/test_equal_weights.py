"""Weights that all ranks have stay off the link, in every loop; those that differ become rank 0's."""

from functools import cache, partial
from tempfile import TemporaryDirectory

import lightning as L
import pytest
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from lightning_slowmo import (
    QuantizedModelParallelStrategy,
    SlowMoCallback,
    SyncError,
    local_steps,
    register_quantized_hook,
)
from tests.docs.pages import ROOT, blocks_of
from tests.harness import run, run_trainers
from tests.pairwise import pairwise
from tests.strategies import hybrid_fits
from tests.strategies.hugging_face_fits import needs_transformers, trainer_of
from tests.strategies.models import trainer
from tests.strategies.sharded_fits import assert_equal
from tests.traffic import count_tcp_bytes, needs_tcp_counters

pytestmark = [pytest.mark.processes, needs_tcp_counters]

GUIDE = ROOT / "docs" / "how-to" / "other-loops.md"
ROWS = [{"x": x} for x in torch.ones(16, 64)]
LARGE_BYTES = 4 * 64 * 4096


class Model(L.LightningModule):
    """Has three large tensors: a trained one, a frozen one and a buffer. Notes what its first forward pass finds."""

    def __init__(self, changed=None):
        super().__init__()
        torch.manual_seed(0)
        self.trained, self.frozen = (torch.nn.Parameter(torch.randn(64, 4096), each) for each in (True, False))
        self.register_buffer("codes", torch.randn(64, 4096))
        if changed:
            getattr(self, changed).data[-1, -1] += 1
        self.sent, self.first = count_tcp_bytes(), None

    def tensors(self):
        return {name: t.clone() for name, t in self.state_dict().items()}

    def forward(self, x, **_):
        self.first = self.first or (self.sent(), self.tensors())
        return {"loss": (x @ (self.trained + self.frozen)).square().mean()}

    def training_step(self, batch, _):
        return self(**batch)["loss"]

    def validation_step(self, batch, _):
        self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD([self.trained], 1e-3)


def without_buffer_under_ddp(model, name):
    """Under ``quantized``, each forward pass broadcasts the buffers, as it does under DDP."""
    if name == "quantized":
        del model.codes
    return model


def fit(model, name, folder):
    trainer(2, name, max_steps=1).fit(model, DataLoader(ROWS))


def validate(model, name, folder):
    trainer(2, name, limit_val_batches=1).validate(model, DataLoader(ROWS), verbose=False)


def fabric(model, name, folder):
    fabric = L.Fabric(accelerator="cpu", devices=2, strategy=name)
    fabric.launch()
    wrapper, _ = fabric.setup(model, model.configure_optimizers())
    wrapper(**ROWS[0])
    fabric.strategy.finish()


def plain_loop(model, name, folder):
    wrapper = DistributedDataParallel(model, init_sync=False)
    with local_steps(wrapper, model.configure_optimizers(), name):
        wrapper(**ROWS[0])


def hook(model, name, folder):
    wrapper = DistributedDataParallel(model, init_sync=False)
    register_quantized_hook(wrapper)
    wrapper(**ROWS[0])


def hugging_face(model, name, folder):
    fitting = trainer_of(model, folder, max_steps=1)
    fitting.train_dataset = ROWS
    fitting.add_callback(SlowMoCallback(name))  # which sends no event to the callback
    fitting.train()


def accelerate(model, name, folder):
    from accelerate import Accelerator

    exec(
        next(block.body for block in blocks_of(GUIDE) if "ddp_handler" in block.body),
        of_guide := {"__name__": __name__},
    )
    of_guide["skip_the_first_broadcast"](accelerator := Accelerator(cpu=True))
    register_quantized_hook(wrapper := accelerator.prepare(model))
    wrapper(**ROWS[0])


LOOPS = pairwise((fit, validate, fabric, plain_loop), ("lean", "quantized"), ("trained", "frozen"))
LOOPS += [(hook, "quantized", "trained"), (hook, "quantized", "frozen")]
HUGGING_FACE = [(hugging_face, "lean", "frozen"), (hugging_face, "quantized", "trained")]
HUGGING_FACE += [(accelerate, "quantized", "frozen")]


def start_in_each_loop(rank, loops, folder):
    """Return the bytes before the first forward pass, and the tensors that it finds, if rank 1 has changed one."""
    found = {}
    for loop, name, tensor in loops:
        for changed in (None, tensor):
            loop(model := without_buffer_under_ddp(Model(changed if rank else None), name), name, folder)
            found[loop, name, changed] = model.first
    return found


@cache
def starts(with_transformers):
    with TemporaryDirectory() as folder:
        return run_trainers(2, start_in_each_loop, HUGGING_FACE if with_transformers else LOOPS, folder)


@pytest.mark.parametrize(
    ("loop", "name", "tensor"), [*LOOPS, *(pytest.param(*each, marks=needs_transformers) for each in HUGGING_FACE)]
)
def test_only_a_tensor_that_differs_crosses_the_link(loop, name, tensor):
    first, second = starts((loop, name, tensor) in HUGGING_FACE)
    for changed in (None, tensor):
        (sent, _), (_, tensors) = first[loop, name, changed], second[loop, name, changed]
        assert sent / LARGE_BYTES == pytest.approx(1 if changed else 0, abs=0.1)
        assert_equal(tensors, without_buffer_under_ddp(Model(), name).tensors())


def resume(rank, name, folder):
    fitting = trainer(2, name, max_steps=1)
    fitting.fit(without_buffer_under_ddp(Model(), name), DataLoader(ROWS))
    fitting.save_checkpoint(folder / "last.ckpt")
    model = without_buffer_under_ddp(Model("trained" if rank else None), name)
    trainer(2, name, max_steps=2).fit(model, DataLoader(ROWS), ckpt_path=folder / "last.ckpt")
    return model.first[0]


@pytest.mark.parametrize("name", ["lean", "quantized"])
def test_a_resume_sends_no_weights(name, tmp_path):
    assert run_trainers(2, resume, name, tmp_path)[0] < 0.1 * LARGE_BYTES


def start_ddp_after_ours(rank, folder):
    fit(Model(), "quantized", folder)
    fit(model := without_buffer_under_ddp(Model(), "quantized"), "ddp", folder)
    return model.first[0]


def test_plain_ddp_keeps_its_broadcast(tmp_path):
    assert run_trainers(2, start_ddp_after_ours, tmp_path)[0] > 2 * LARGE_BYTES


def form_pairs(rank):
    wrapper = DistributedDataParallel(model := Model("frozen" if rank == 3 else None), init_sync=False)
    with local_steps(wrapper, model.configure_optimizers(), "slowmo", processes_per_worker=2):
        wrapper(**ROWS[0])
    return model.first[1]


def test_a_process_that_differs_from_the_first_of_its_worker_gets_rank_0s_weights():
    for tensors in run(4, form_pairs):
        assert_equal(tensors, Model().tensors())


def register_on_other_models(rank):
    with pytest.raises(SyncError, match="other shapes or dtypes on rank 1 than on rank 0"):
        register_quantized_hook(DistributedDataParallel(torch.nn.Linear(2, 1 + rank), init_sync=False))


def test_models_of_other_shapes_are_refused_although_ddp_has_not_compared_them():
    run(2, register_on_other_models)


class Sharded(hybrid_fits.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("codes", torch.zeros(64, 4096))
        self.sent = count_tcp_bytes()

    def on_load_checkpoint(self, checkpoint):
        self.loaded = self.sent()

    def on_train_start(self):
        self.found = hybrid_fits.whole(self.named_parameters()), self.codes.clone()


def resume_shards(rank, folder):
    """Return the bytes with which a single file is loaded, and the weights: by Lightning, by us, and from two files."""
    hybrid_fits.join_two_nodes(rank)
    ours, file, found = partial(QuantizedModelParallelStrategy, save_distributed_checkpoint=False), folder / "file", []
    fitting = hybrid_fits.on_two_nodes(ours(), max_steps=1)
    fitting.fit(Sharded(), hybrid_fits.loader(4))
    fitting.save_checkpoint(file)
    load = torch.load

    def load_another_copy(*args, **kwargs):
        checkpoint = load(*args, **kwargs)
        for t in checkpoint["state_dict"].values():
            t.add_(rank // 2)
        return checkpoint

    for strategy, torch.load in ((ModelParallelStrategy(4, 1), load), (ours(), load), (ours(), load_another_copy)):
        module = Sharded()
        hybrid_fits.on_two_nodes(strategy, max_steps=2).fit(module, hybrid_fits.loader(4), ckpt_path=file)
        found.append((module.loaded, module.found))
    return found


def test_shards_are_loaded_from_each_ranks_own_copy_of_a_single_file_unless_it_differs(tmp_path):
    ranks = run_trainers(4, resume_shards, tmp_path)
    by_lightning, by_us, from_two_files = (sent for sent, _ in ranks[0])
    assert by_us < 0.5 * LARGE_BYTES < LARGE_BYTES < min(by_lightning, from_two_files)
    for (_, expected), *others in ranks:
        assert_equal([found for _, found in others], [expected] * 2)
