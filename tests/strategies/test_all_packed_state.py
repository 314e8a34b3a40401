"""Every kind of loop resumes exactly with optimizer state that is a tensor subclass, as in torchao's optimizers."""

from contextlib import nullcontext
from importlib.util import find_spec

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_slowmo import (
    QuantizedModelParallelStrategy,
    SimulatedStrategy,
    SlowMoCallback,
    SlowMoFabricStrategy,
    SlowMoModelParallelStrategy,
    SlowMoStrategy,
)
from tests.harness import run_trainers
from tests.runtime.low_bits import ADAMS, WIDTH, Wide, batches, described, has_packed_state, needs_torchao, uncompiled
from tests.strategies.models import trainer

pytestmark = needs_torchao

EVERY, SAVED = 3, 4
"""The save lies between two syncs, where the workers' moments differ."""


def fit(rank, processes, strategy, module, folder, resume, count=SAVED, **options):
    saving = ModelCheckpoint(folder, "{step}", save_top_k=0 if resume else -1)
    fitting = trainer(
        processes, strategy, callbacks=[saving], enable_checkpointing=True, limit_val_batches=1, **options
    )
    loader = DataLoader(batches(rank, count), batch_size=None)
    fitting.fit(module, loader, loader, ckpt_path=f"{folder}/step={SAVED}.ckpt" if resume else None)
    return described(fitting.optimizers[0])


def in_the_trainer(rank, name, folder, resume, processes=2, **options):
    strategy = SlowMoStrategy("slowmo", sync_every=EVERY, **options)
    return fit(rank, processes, strategy, Wide(name), folder, resume)


def in_bfloat16_with_offloading(rank, name, folder, resume):
    strategy = SlowMoStrategy("lean", sync_every=EVERY, offload_slow_state="cpu")
    return fit(rank, 2, strategy, Wide(name), folder, resume, precision="bf16-true")


def under_the_quantized_hook(rank, name, folder, resume):
    return fit(rank, 2, "quantized", Wide(name), folder, resume)


def in_shards(rank, name, folder, resume, rows=2 * WIDTH, workers=1, **options):
    strategy = SlowMoModelParallelStrategy("slowmo", workers, sync_every=EVERY, **options)
    return fit(rank, 2, strategy, Wide(name, rows), folder, resume)


def in_shards_and_one_file(rank, name, folder, resume):
    """The shards have 65 and 64 rows, so torchao packs the state of only the second."""
    return in_shards(rank, name, folder, resume, rows=2 * WIDTH + 1, save_distributed_checkpoint=False)


def in_two_workers_and_one_file(rank, name, folder, resume):
    return in_shards(rank, name, folder, resume, workers=2, save_distributed_checkpoint=False)


def in_quantized_shards(rank, name, folder, resume):
    return fit(rank, 2, QuantizedModelParallelStrategy(workers=2), Wide(name), folder, resume)


def in_fabric(rank, name, folder, resume):
    fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy("slowmo", sync_every=EVERY))
    fabric.launch()
    module = Wide(name)
    model, optimizer = fabric.setup(module, module.configure_optimizers())
    state = {"model": model, "optimizer": optimizer}
    if resume:
        fabric.load(f"{folder}/saved.ckpt", state)
    for step in range(SAVED if resume else 0, 2 * SAVED):
        optimizer.zero_grad()
        fabric.backward(model(batches(rank)[step]))
        optimizer.step()
        if step + 1 == SAVED:
            fabric.save(f"{folder}/saved.ckpt", state)
    fabric.strategy.finish()
    return described(optimizer)


class WithLoss(Wide):
    def forward(self, x):
        return {"loss": super().forward(x)}


def in_transformers(rank, name, folder, resume):
    import transformers

    arguments = transformers.TrainingArguments(
        folder, max_steps=2 * SAVED, save_steps=SAVED, learning_rate=0.01, use_cpu=True, disable_tqdm=True,
        report_to="none", optim={"AdamW8bit": "adamw_torch_8bit", "AdamW4bit": "adamw_torch_4bit"}[name],
    )  # fmt: skip
    model, rows = WithLoss(), [{"x": x} for x in batches(0, 32).flatten(0, 1)]
    training = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[SlowMoCallback(sync_every=EVERY)])
    training.train(resume and f"{folder}/checkpoint-{SAVED}")
    return described(training.optimizer.optimizer)


CASES = [(in_the_trainer, name) for name in ADAMS]
CASES += [(loop, "AdamW8bit") for loop in (in_bfloat16_with_offloading, under_the_quantized_hook, in_fabric)]
CASES += [(loop, "AdamW4bit") for loop in (in_shards, in_shards_and_one_file, in_two_workers_and_one_file)]
CASES += [(in_quantized_shards, "AdamW8bit")]
CASES += [(in_transformers, "AdamW8bit")] if find_spec("transformers") else []


def whole_and_resumed(rank, loop, name, folder, **options):
    with uncompiled():
        whole = loop(rank, name, folder, None, **options)
        torch.distributed.barrier()
        return whole, loop(rank, name, folder, True, **options)


def run_cases(rank, folder):
    return [whole_and_resumed(rank, *case, f"{folder}/{index}") for index, case in enumerate(CASES)]


@pytest.fixture(scope="module")
def ends(tmp_path_factory):
    return run_trainers(2, run_cases, tmp_path_factory.mktemp("checkpoints"))


@pytest.mark.processes
@pytest.mark.parametrize(("loop", "name"), CASES)
def test_a_resumed_run_ends_with_the_weights_and_packed_state_of_the_whole_one(ends, loop, name):
    whole, resumed = zip(*(of_rank[CASES.index((loop, name))] for of_rank in ends), strict=True)
    assert any(map(has_packed_state, whole))
    assert resumed == whole


def on_another_mesh(rank, folder):
    with uncompiled():
        in_shards(rank, "AdamW8bit", folder, False)
        with pytest.warns(UserWarning, match="resumes in full precision") if rank == 0 else nullcontext():
            return in_shards(rank, "AdamW8bit", folder, True, workers=2)[:2]


@pytest.mark.processes
def test_another_device_mesh_resumes_with_unpacked_state_and_a_warning(tmp_path):
    first, second = run_trainers(2, on_another_mesh, tmp_path)
    assert first == second


def in_two_nodes(rank, folder):
    return whole_and_resumed(rank, in_the_trainer, "AdamW8bit", folder, processes=4, processes_per_worker=2)


@pytest.mark.slow
@pytest.mark.processes
def test_workers_of_several_processes_resume_exactly(tmp_path):
    assert all(whole == resumed for whole, resumed in run_trainers(4, in_two_nodes, tmp_path))


def test_simulated_workers_resume_exactly(tmp_path):
    with uncompiled():
        whole, resumed = (
            fit(0, 1, SimulatedStrategy("slowmo", 2, sync_every=EVERY), Wide(), tmp_path, resume, 2 * SAVED)
            for resume in (False, True)
        )
    assert has_packed_state(whole)
    assert resumed == whole
