"""Interrupts training on two processes in the ways that are given as JSON, and prints their exit codes.

The processes are forks that return to the interpreter, and so go through its shutdown as a user's script does. Those of
``multiprocessing`` would skip it, and with it the abort that a thread inside torch causes there.
"""

import atexit
import gc
import json
import os
import signal
import sys
import threading
import time
from contextlib import nullcontext
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.fabric import strategies as fabric_strategies
from lightning.pytorch.strategies import DDPStrategy
from torch.nn.parallel import DistributedDataParallel

import tests.preload  # noqa: F401
from lightning_slowmo import SlowMoFabricStrategy, SlowMoStrategy, local_steps
from lightning_slowmo.communication.transfer import BackgroundThread
from tests.harness import busy, free_port
from tests.strategies.models import Regression, data, trainer

EXIT, COMPLETED = 3, 7
"""The exit codes of the interruption by ``sys.exit``, and of a script that reaches its end."""

SYNC_EVERY, STEPS = 4, 10

CAUSES = {
    "exception": lambda: 1 / 0,
    "sys.exit": lambda: sys.exit(EXIT),
    "Ctrl-C": lambda: signal.raise_signal(signal.SIGINT),
    "SIGTERM": lambda: signal.raise_signal(signal.SIGTERM),
}

MOMENTS = "start", "transfer", "last step", "validation", "end"
"""In a "transfer", the step after a sync, the background thread is inside torch."""


class Interrupted(Regression):
    """Calls a function at one of the :data:`MOMENTS`."""

    def __init__(self, moment, interrupt):
        super(Regression, self).__init__()
        self.net, self.moment, self.interrupt, self.batches = Regression().net, moment, interrupt, 0

    def reach(self, moment):
        if moment == self.moment:
            self.interrupt()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

    def forward(self, batch, index):
        self.batches += 1
        self.reach({SYNC_EVERY: "transfer", STEPS - 1: "last step"}.get(index))
        return self.loss(batch)

    def training_step(self, batch, index):
        return self(batch, index)

    def on_fit_start(self):
        self.reach("start")

    def validation_step(self, *_):
        self.reach("validation")

    def on_train_end(self):
        self.reach("end")


def prolong_transfers(module, interrupted):
    """Keep the background thread computing until after the interruption. Earlier transfers are awaited before it."""
    submit, x = BackgroundThread.submit, torch.ones(200, 200)

    def prolonged(transfer):
        end = time.monotonic() + 5
        while time.monotonic() < end:
            end = min(end, time.monotonic() + 0.5) if interrupted.is_set() else end
            x @ x
        transfer()

    def submit_prolonged(thread, transfer):
        return submit(thread, partial(prolonged, transfer) if module.batches >= SYNC_EVERY else transfer)

    BackgroundThread.submit = submit_prolonged


def loop(module, model, optimizer, batches, backward, consensus):
    module.on_fit_start()
    for index, batch in enumerate(batches):
        backward(model(batch, index))
        optimizer.step()
        optimizer.zero_grad()
    with consensus():
        module.validation_step()


def train(kind, algorithm, module, batches):
    """Train in one kind of loop, with DDP if the algorithm is "ddp"."""
    ddp, timeout = algorithm == "ddp", timedelta(seconds=20 * busy())
    options = {"timeout": timeout} | ({} if ddp else {"algorithm": algorithm, "sync_every": SYNC_EVERY})
    if kind == "Trainer":
        strategy = (DDPStrategy if ddp else SlowMoStrategy)(**options)
        trainer(2, strategy, max_epochs=1, limit_val_batches=1).fit(module, batches, data(0))
        return
    optimizer = module.configure_optimizers()
    if kind == "Fabric":
        strategy = (fabric_strategies.DDPStrategy if ddp else SlowMoFabricStrategy)(**options)
        fabric = Fabric(accelerator="cpu", devices=2, strategy=strategy)
        fabric.launch()
        loop(
            module,
            *fabric.setup(module, optimizer),
            batches,
            fabric.backward,
            nullcontext if ddp else strategy.consensus,
        )
        ddp or strategy.finish()
    else:
        dist.init_process_group("gloo", timeout=options.pop("timeout"))
        model = DistributedDataParallel(module)
        try:
            with nullcontext() if ddp else local_steps(model, optimizer, **options) as steps:
                loop(module, model, optimizer, batches, torch.Tensor.backward, nullcontext if ddp else steps.consensus)
        finally:
            dist.destroy_process_group()
    module.on_train_end()


def worker(rank, port, kind, algorithm, cause, moment, ranks):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), RANK=str(rank), LOCAL_RANK=str(rank))
    os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", GROUP_RANK="0", TORCHELASTIC_RUN_ID="test")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits that it is ignored
    signal.alarm(int(60 * busy()))
    interrupted = threading.Event()

    def interrupt():
        interrupted.set()
        if rank in ranks:
            CAUSES[cause]()

    module = Interrupted(moment, interrupt)
    if moment == "transfer":
        prolong_transfers(module, interrupted)
    train(kind, algorithm, module, data(rank, 4 * STEPS))
    sys.exit(COMPLETED)


if __name__ == "__main__":
    atexit.unregister(gc.unfreeze)  # or each fork would traverse, and so copy, all imported modules at its shutdown
    for case in json.loads(sys.argv[1]):
        port = free_port()
        children = [os.fork() or worker(rank, port, *case) for rank in range(2)]
        print(json.dumps([os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]), flush=True)
