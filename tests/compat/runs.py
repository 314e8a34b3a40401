"""Small fits on two workers that every version can run: an earlier one saves a checkpoint, and today's resumes it.

These commands freeze a version's checkpoints of all cases that it knows, with the losses of its own continuation::

    PYTHONPATH=<0.6> python tests/compat/runs.py FOLDER
    PYTHONPATH=<0.6> python tests/compat/runs.py FOLDER "sharded slow state"
    PYTHONPATH=<0.2> python tests/compat/runs.py FOLDER "a loss scale for each worker"
    PYTHONPATH=<0.6> python tests/compat/runs.py FOLDER "elastic lean"    # beside its slowmo-rendezvous 29400
    PYTHONPATH=<0.12> python tests/compat/runs.py FOLDER "quantized processes with a table"
    PYTHONPATH=<0.6> torchrun --nproc-per-node 4 tests/compat/runs.py FOLDER
    PYTHONPATH=<0.9> torchrun --nproc-per-node 4 tests/compat/runs.py FOLDER lean_fsdp
    tar --sort=name -cJf tests/compat/saved_by_0.6.tar.xz -C FOLDER .
"""

import inspect
import json
import os
import sys
import warnings
from dataclasses import replace

import lightning as L
import torch
import torch.distributed as dist
from lightning.pytorch.plugins import MixedPrecision
from packaging.version import Version
from torch.distributed.fsdp import fully_shard

import lightning_slowmo as ls
from lightning_slowmo import PRESETS, SlowMo, compression
from lightning_slowmo.compression import TopK

SAVED_AT, STEPS = 6, 13
"""A checkpoint lies in the middle of a period, and the last steps are no sync, so that each worker's state counts."""


def preset(name, **options):
    return lambda: (name, options)


def strategy(kind, algorithm, **options):
    """Return a strategy with a configuration, or with a preset's name and the settings that are passed beside it."""
    if isinstance(algorithm, tuple) and Version(ls.__version__).release >= (0, 18):
        return kind(algorithm[0], **algorithm[1], **options)
    return kind(
        replace(PRESETS[algorithm[0]], **algorithm[1]) if isinstance(algorithm, tuple) else algorithm, **options
    )


def slowmo(**options):
    return lambda: SlowMo(**{"sync_every": 4, "slow_momentum": 0.5, **options})


CASES = {
    "allreduce": (preset("allreduce"), "momentum"),
    "local_sgd": (preset("local_sgd", sync_every=4), "momentum"),
    "slowmo": (slowmo(), "momentum"),
    "slowmo over Adam": (slowmo(), "Adam"),
    "bmuf": (preset("bmuf", sync_every=4), "momentum"),
    "diloco": (preset("diloco", sync_every=4, outer_momentum=0.9), "Adam"),
    "muloco": (preset("muloco", sync_every=4), "momentum"),
    "iso_loco": (preset("iso_loco"), "momentum"),
    "lean": (preset("lean"), "momentum"),
    "noloco": (preset("noloco", sync_every=4), "Adam"),
    "sparse_loco": (preset("sparse_loco", sync_every=4), "Adam"),
    "des_loc": (preset("des_loc", sync_every=4), "Adam"),
    "sgp": (preset("sgp"), "momentum"),
    "osgp": (preset("osgp"), "momentum"),
    "dpsgd": (preset("dpsgd"), "momentum"),
    "slowmo_sgp": (preset("slowmo_sgp", sync_every=4, slow_momentum=0.5), "momentum"),
    "slowmo_osgp": (preset("slowmo_osgp", sync_every=4, slow_momentum=0.5), "momentum"),
    "slowmo_dpsgd": (preset("slowmo_dpsgd", sync_every=4, slow_momentum=0.5), "momentum"),
    "qprsgd": (preset("qprsgd", sync_every=4), "momentum"),
    "qprsgd_gossip": (preset("qprsgd_gossip", sync_every=4), "momentum"),
    "choco_sgd": (preset("choco_sgd"), "momentum"),
    "sparq_sgd": (preset("sparq_sgd", sync_every=2), "momentum"),
    "squarm_sgd": (preset("squarm_sgd", sync_every=2), "momentum"),
    "apmsqueeze": (preset("apmsqueeze", warmup_steps=4, uncompressed_below=4), "Adam"),
    "apmsqueeze in its warm-up": (preset("apmsqueeze", warmup_steps=9), "Adam"),
    "sketched_sgd": (preset("sketched_sgd", k=8, columns=8, uncompressed_below=4), "plain"),
    "sensed_sgd": (preset("sensed_sgd", measurements=0.5, sparsity=0.1, block=8, uncompressed_below=4), "plain"),
    "dq_sgd": (preset("dq_sgd", contraction=0.8), "momentum"),
    # Beyond presets: what else a checkpoint may hold
    "errors of messages": (
        preset("qprsgd", sync_every=4, compressor=TopK(0.25), transport="two_shot", error_feedback=True),
        "momentum",
    ),
    "errors of gradients": (preset("allreduce", compressor=TopK(0.25)), "Adam"),
    "errors of outer gradients": (slowmo(compressor=TopK(0.25)), "momentum"),
    "a mean on its way": (slowmo(overlap=3), "momentum"),
    "a mean of Adam's on its way": (preset("diloco", sync_every=4, outer_momentum=0.9, overlap=3), "Adam"),
    "fragments": (slowmo(fragments=2), "momentum"),
    "an outer optimizer": (
        preset("diloco", sync_every=4, outer_optimizer=lambda p: torch.optim.Adam(p, lr=1e-2)),
        "Adam",
    ),
    "first phase": (lambda: SlowMo(sync_every=ls.PostLocal(9, every=2), slow_momentum=0.5), "momentum"),
    "second phase": (lambda: SlowMo(sync_every=ls.PostLocal(3, every=4), slow_momentum=0.5), "momentum"),
    "sharded slow state": (slowmo(), "momentum"),
    "divided means": (lambda: ls.IsoLoCo(4, compressor=compression.Uniform(3), divided=True), "momentum"),
    "stages": (lambda: SlowMo(sync_every=ls.Stages({0: 2, 4: 5}), slow_momentum=0.5), "momentum"),
    "lean with a table in flight": (lambda: ls.Lean(sync_every=4, fragments=2), "Adam"),
    "quantized with a table": (lambda: ls.Quantized(), "Adam"),
    "messages of two groups on their way": (preset("osgp"), "two groups"),
}
"""Configurations, with the optimizer of each."""

HIERARCHICAL = {
    "hierarchical lean": CASES["lean"],
    "hierarchical lean within the overlap": (lambda: ls.Lean(sync_every=4, overlap=3), "momentum"),
    "hierarchical lean with a table in flight": CASES["lean with a table in flight"],
    "hierarchical slowmo": CASES["slowmo"],
    "hierarchical slowmo within the overlap": CASES["a mean on its way"],
}
"""Cases of two workers with two processes each. All but the plain SlowMo are saved with an all-reduce in flight."""

SHARDS, LEAN_SHARDS = "slowmo_fsdp", "lean_fsdp"
"""Further cases: two workers of two processes each, with halves of the model."""

ELASTIC = "elastic lean"
"""A further case: one elastic worker, whose outer learning rate makes it sync although it is alone."""

QUANTIZED = "quantized processes with a table"
"""A further case: DDP with the quantized hook. Only the table is large enough to be quantized."""

SCALED = "a loss scale for each worker"
"""A further case: two processes with a GradScaler, of which the second has had an overflow before the checkpoint."""

OPTIONS = {"sharded slow state": {"shard_slow_state": True}}
"""Options of the strategy, which simulated workers did not have: these cases have two processes."""


class Net(L.LightningModule):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(3)
        layers = torch.nn.Linear(6, 4), torch.nn.BatchNorm1d(4), torch.nn.Tanh(), torch.nn.Linear(4, 1)
        self.net = torch.nn.Sequential(*layers).double()
        self.kind, self.losses = kind, {}

    def training_step(self, batch, _):
        rank = self.trainer.global_rank if dist.is_initialized() and dist.get_world_size() > 1 else int(batch[0])
        step = self.trainer.global_step
        x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * rank + step), dtype=torch.float64)
        loss = ((self.net(x) - x.sum(1, keepdim=True)) ** 2).mean()
        self.losses[f"{rank}.{step}"] = loss.item()
        return loss

    def configure_optimizers(self):
        if self.kind == "Adam":
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        elif self.kind == "two groups":
            optimizer = torch.optim.SGD([{"params": part.parameters()} for part in (self.net[:2], self.net[2:])], 0.02)
        else:
            optimizer = torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.9 if self.kind == "momentum" else 0.0)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + 0.05 * step))
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


class Lookup(torch.nn.Module):
    """Turns each feature into a token, and adds up the tokens' embeddings. Rare tokens leave rows without updates."""

    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(48, 6)

    def forward(self, x):
        return self.table((8 * x + 24).long().clamp(0, 47)).mean(1)


class WithTable(Net):
    def __init__(self, kind):
        super().__init__(kind)
        self.net.insert(0, Lookup().double())


class Sharded(Net):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


class Overflowing(Net):
    def training_step(self, batch, index):
        overflows = (self.global_rank, self.global_step) == (1, SAVED_AT - 1)
        return super().training_step(batch, index) * (torch.inf if overflows else 1)


class Save(L.Callback):
    def __init__(self, path):
        self.path = path

    def on_train_batch_end(self, trainer, *_):
        if self.path and trainer.global_step == SAVED_AT:
            trainer.save_checkpoint(self.path)


def fit(case, save=None, resume=None, workers=2, callbacks=(), rendezvous="127.0.0.1:29400", **settings):
    """Train; returns the loss of each worker at each step, and the weights at the end."""
    make, kind = (CASES | HIERARCHICAL).get(case, CASES["lean" if case == LEAN_SHARDS else "slowmo"])
    sharded = case in (SHARDS, LEAN_SHARDS)
    module = (Sharded if sharded else WithTable if "a table" in case else Overflowing if case == SCALED else Net)(kind)
    if sharded:
        place = {"devices": 4, "strategy": strategy(ls.SlowMoModelParallelStrategy, make(), workers=workers)}
    elif case == ELASTIC:
        lean = ls.Lean(sync_every=3, outer_lr=0.9)
        place = {"devices": 1, "strategy": ls.SlowMoStrategy(lean, elastic=ls.Elastic(rendezvous))}
    elif case == QUANTIZED:
        place = {"devices": 2, "strategy": ls.QuantizedStrategy(**settings)}
    elif case == SCALED:
        scaling = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=8.0))
        place = {"devices": 2, "strategy": strategy(ls.SlowMoStrategy, make()), "plugins": scaling}
    elif case in HIERARCHICAL:
        renamed = "processes_per_worker" in inspect.signature(ls.SlowMoStrategy).parameters
        option = "processes_per_worker" if renamed else "workers_per_node"
        place = {"devices": 4, "strategy": strategy(ls.SlowMoStrategy, make(), **{option: 2})}
    elif (save and case in OPTIONS) or not hasattr(ls, "SimulatedStrategy"):
        place = {"devices": 2, "strategy": strategy(ls.SlowMoStrategy, make(), **OPTIONS.get(case, {}))}
    else:
        place = {"devices": 1, "strategy": strategy(ls.SimulatedStrategy, make(), workers=workers, **settings)}
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = L.Trainer(accelerator="cpu", max_steps=STEPS, callbacks=[Save(save), *callbacks], **place, **quiet)
    # Sample i is for worker i % 2, and says so. An elastic worker shuffles its samples, so they are all the same.
    loader = torch.utils.data.DataLoader(torch.arange(4 * STEPS) % (1 if case == ELASTIC else 2), batch_size=1)
    trainer.fit(module, loader, ckpt_path=resume)
    if place["devices"] > 1:
        told = [{}] * place["devices"]
        dist.all_gather_object(told, module.losses)
        module.losses = {name: loss for losses in told for name, loss in losses.items()}
    end = {name: getattr(x, "full_tensor", lambda x=x: x)() for name, x in module.state_dict().items()}
    results = {"losses": module.losses, "end": {name: x.tolist() for name, x in end.items()}}
    if case == SCALED:
        results["scales"] = module.all_gather(trainer.scaler.get_scale()).tolist()
    return results


def pickle_models(folder):
    """Save a whole network during and after training, with whatever hooks this version has on it."""
    net = Net("plain").net
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    with ls.local_steps(net, optimizer) as steps:
        if Version(ls.__version__) >= Version("0.6"):  # the hook of 0.5 could not be pickled
            torch.save(net, f"{folder}/pickled during training.pt")
    torch.save(net, f"{folder}/pickled after training.pt")
    del steps  # the hooks live as long as the engine


def freeze(folder, *cases):
    """Write the checkpoints and results of these cases; by default, of all that fit the number of processes."""
    warnings.simplefilter("ignore")
    os.makedirs(folder, exist_ok=True)
    if not cases and "WORLD_SIZE" not in os.environ:
        pickle_models(folder)
    simulated = [case for case in CASES if case not in OPTIONS]
    for case in cases or ([SHARDS, *HIERARCHICAL] if os.environ.get("WORLD_SIZE") == "4" else simulated):
        try:
            went = fit(case, save=f"{folder}/{case}.ckpt")
        except (AttributeError, KeyError, TypeError) as error:
            print(f"{case}: {type(error).__name__} {error}")
            continue
        if os.environ.get("LOCAL_RANK", "0") == "0":
            with open(f"{folder}/{case}.json", "w") as file:
                json.dump(went, file)


if __name__ == "__main__":
    freeze(*sys.argv[1:])
