"""Compare weight hashes and byte counts between the working tree and a commit, on this machine.

    python tests/compat/fingerprints.py COMMIT

Without a commit, it prints the fingerprints of the package that Python finds. The runs import from the top level where
they can, so that this file also works with a commit whose modules are elsewhere.
"""

import asyncio
import difflib
import hashlib
import io
import logging
import os
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
import warnings
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from unittest.mock import patch

import lightning as L
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import lightning_slowmo as ls
from lightning_slowmo.elastic.client import RendezvousClient
from lightning_slowmo.elastic.rendezvous import Rendezvous

ROOT = Path(__file__).parents[2]
STEPS, VALIDATED, OVERWRITTEN, RESUMED = 26, 7, 13, 18
STAGES = ls.Stages({0: 4, 16: 6, 22: 12})
TIMEOUT = 300

# By its path, so that a commit's runs have the working tree's settings, even if that commit lacks the file.
shortened = runpy.run_path(str(ROOT / "lightning_slowmo/commands/check/shortened.py"))["shortened"]

ALGORITHMS = {name: shortened(name) for name in ls.PRESETS} | {
    "lean in stages": ls.Lean(STAGES),
    "lean over Adam": ls.Lean(STAGES, overlap=3),
    "lean with outer momentum": ls.Lean(STAGES, 0.7, 0.5, damp_momentum=True),
    "post-local": ls.SlowMo(sync_every=ls.PostLocal(5, 4)),
    "fragments": ls.SlowMo(sync_every=6, overlap=2, fragments=3),
    "over local steps": ls.SlowMo(ls.LocalSGD(2), 6, compressor=ls.Uniform(4)),
    "over all-reduce": ls.SlowMo(ls.AllReduce(), 4),
    "over SQuARM": ls.SlowMo(ls.SQuARM("ring", 2, ls.SignTopK(0.01), trigger=ls.Threshold()), 6),
    "quantized": ls.Quantized(4),
    "without average": ls.SlowMo(ls.Gossip(), 4, average=False),
}
IN_EVERY_LOOP = "slowmo", "slowmo_osgp", "lean in stages", "lean over Adam", "post-local", "apmsqueeze"
ELASTIC = "slowmo", "lean in stages", "over local steps"


def normal(*shape, seed):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Net(L.LightningModule):
    """An embedding table, a matrix of two blocks, batch norm and a head."""

    def __init__(self, name):
        super().__init__()
        self.name, self.table = name, nn.Embedding(7, 32)
        self.layers = nn.Sequential(nn.Linear(32, 130), nn.BatchNorm1d(130), nn.Tanh(), nn.Linear(130, 2))
        for seed, p in enumerate(self.parameters()):
            p.data = normal(*p.shape, seed=seed) / 8

    def forward(self, seed):
        x = normal(8, 7, seed=int(seed))
        return (self.layers(x @ self.table.weight) - x[:, :2]).square().mean()

    def training_step(self, batch, _):
        return self(batch)

    def configure_optimizers(self):
        if self.name in ("apmsqueeze", "des_loc", "diloco", "lean over Adam"):
            return torch.optim.Adam(self.parameters(), 0.001)
        return torch.optim.SGD(self.parameters(), 0.01, 0.0 if self.name in ("sketched_sgd", "sensed_sgd") else 0.9)


def fingerprint(net, report):
    whole = (x.full_tensor() if isinstance(x, DTensor) else x for x in net.state_dict().values())
    weights = b"".join(x.numpy().tobytes() for x in whole)
    return f"{hashlib.sha256(weights).hexdigest()[:16]} {report.bytes_sent} {report.payload_bytes}"


def with_engine(workers, name):
    """Train with a validation, an overwrite and a resume."""

    def start():
        net = Net(name)
        optimizer = net.configure_optimizers()
        return net, optimizer, ls.Engine(ALGORITHMS[name], [optimizer], workers, net, shard_syncs=True)

    net, optimizer, engine = start()
    for step in range(STEPS):
        if step == VALIDATED:
            with engine.consensus():
                validated = fingerprint(net, engine.total)
        elif step == OVERWRITTEN:
            net.layers[3].weight.data.copy_(normal(2, 130, seed=99) / 4)
        elif step == RESUMED:
            file = io.BytesIO()
            torch.save([net.state_dict(), optimizer.state_dict(), engine.shared_state(), engine.local_state()], file)
            engine.finish()
            net, optimizer, engine = start()
            loaders = net.load_state_dict, optimizer.load_state_dict, engine.load_state, engine.load_state
            for load, state in zip(loaders, torch.load(io.BytesIO(file.getvalue())), strict=True):
                load(state)
        optimizer.zero_grad()
        net(100 * step + workers.rank).backward()
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    engine.finish()
    return f"{validated} {fingerprint(net, engine.total)}"


def take_steps(net, optimizer, rank):
    for step in range(STEPS):
        optimizer.zero_grad()
        net(100 * step + rank).backward()
        optimizer.step()


def with_local_steps(workers, name, rank=None):
    net = Net(name)
    optimizer = net.configure_optimizers()
    with ls.local_steps(net, optimizer, ALGORITHMS[name], workers) as steps:
        take_steps(net, optimizer, workers.rank if rank is None else rank)
    return fingerprint(net, steps.report)


def with_trainer(name):
    net, strategy = Net(name), ls.SimulatedStrategy(ALGORITHMS[name], workers=2)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = L.Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, gradient_clip_val=1.0, **quiet)
    trainer.fit(net, torch.utils.data.DataLoader(range(2 * STEPS)))
    return fingerprint(net, strategy.report)


def with_hook(rank, bits, node):
    net = Net("quantized")
    model, optimizer = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.001), net.configure_optimizers()
    hook = ls.register_quantized_hook(model, bits, node=node)
    take_steps(model, optimizer, rank)
    return fingerprint(net, hook._report)


def with_sharded_hook(rank, bits):
    net, mesh = Net("quantized"), dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    for part in net.layers[0], net:
        fully_shard(part, mesh=mesh)
    hook = ls.register_quantized_fsdp_hook(net, bits=bits)
    take_steps(net, net.configure_optimizers(), rank)
    return fingerprint(net, hook._report)


def in_nodes_of_two(rank, store):
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=4)
    workers = ls.Workers.from_world(per_node=2)
    found = {f"sharded node, {name}": with_engine(workers, name) for name in IN_EVERY_LOOP}
    found["unsharded node"] = with_local_steps(workers, "lean over Adam")
    workers.close()
    for bits in 4, 8:
        found[f"quantized, {bits} bits"] = with_hook(rank, bits, node=rank)
        found[f"quantized, {bits} bits, nodes"] = with_hook(rank, bits, node=rank // 2)
        found[f"quantized_fsdp, {bits} bits"] = with_sharded_hook(rank, bits)
    return found


def with_rollback(port, name):
    """Train two elastic workers in lockstep, whose fourth sync fails once. Their order does not change a sum."""
    request, reports = RendezvousClient.request, []

    def fail_once(client, message):
        if "ok" in message:
            reports.append(client)
            message = message | {"ok": message["ok"] and reports.count(client) != 4}
        return request(client, message)

    def train(rank):
        return with_local_steps(ls.Elastic(f"127.0.0.1:{port}", 2, TIMEOUT, run=name), name, rank)

    in_lockstep = {"sync_due": lambda client, seconds, left: left <= 0}
    with patch.multiple(RendezvousClient, request=fail_once, **in_lockstep), ThreadPoolExecutor() as pool:
        found = [*pool.map(train, range(2), timeout=TIMEOUT)]
    assert len(reports) > 8, "no sync was rolled back"
    return found[0]


def fingerprints():
    """Yield the name and the fingerprint of every run."""
    for name in ALGORITHMS:
        yield f"engine, {name}", ls.together(ls.Workers.simulated(3), partial(with_engine, name=name))[-1]
    for name in IN_EVERY_LOOP:
        yield f"local_steps, {name}", ls.together(ls.Workers.simulated(2), partial(with_local_steps, name=name))[0]
        yield f"Trainer, {name}", with_trainer(name)
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(4, get_context("fork")) as pool:
        by_rank = [*pool.map(partial(in_nodes_of_two, store=f"{folder}/store"), range(4), timeout=TIMEOUT)]
    yield from by_rank[-1].items()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    threading.Thread(target=asyncio.run, args=[Rendezvous("").listen(port, "127.0.0.1")], daemon=True).start()
    for name in ELASTIC:
        yield f"elastic rollback, {name}", with_rollback(port, name)


def printed_with(code):
    """Return the lines that this file prints with the package in a folder."""
    environment = os.environ | {"PYTHONPATH": str(code), "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    return subprocess.check_output(
        [sys.executable, __file__], env=environment, text=True, timeout=3 * TIMEOUT
    ).splitlines()


def compare(commit):
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        archive = subprocess.check_output(["git", "archive", commit, "lightning_slowmo"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        before, now = pool.map(printed_with, [folder, ROOT])
    known = {line.partition(": ")[0] for line in before}
    now = [line for line in now if line.partition(": ")[0] in known]  # the commit may lack a preset
    if before != now:
        sys.exit("\n".join(difflib.unified_diff(before, now, commit, "working tree", n=0, lineterm="")))
    print(f"All {len(now)} runs have the weights and byte counts of {commit}.")


if __name__ == "__main__":
    if sys.argv[1:]:
        compare(sys.argv[1])
    else:
        warnings.simplefilter("ignore")
        logging.disable()
        sys.stdout = io.StringIO()  # the rendezvous server prints its events
        print(*(f"{name}: {found}" for name, found in fingerprints()), sep="\n", file=sys.__stdout__)
