"""torchft as an optional contender of the benchmarks. All its servers listen on the emulated hosts' own addresses."""

import os
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from importlib.util import find_spec
from typing import Any
from unittest.mock import Mock

import lightning as L
import torch
from torch import Tensor, nn

PORT = 29400

MISSING = "torchft has no build for this Python: build its version 0.2.0 from source"

PERIOD, FRAGMENTS = 24, 4
"""The default schedule of :class:`StreamingDiLoCo`, which is that of ``lean`` from step 1,200 on."""

# torchft's telemetry is off by default, and its module fails to import beside the OpenTelemetry that W&B needs.
sys.modules.setdefault("torchft.otel", Mock())


def installed() -> bool:
    """Return whether torchft can be imported."""
    return find_spec("torchft") is not None


def start_lighthouse(address: str, min_replicas: int, heartbeat_seconds: float) -> Any:
    """Start torchft's quorum server, which runs for as long as the result is referenced."""
    from torchft.coordination import LighthouseServer

    # The heartbeat detects lost workers. A join timeout below the sync interval would leave healthy workers out of
    # every quorum, once one of them has fallen out of phase.
    heartbeat = int(1000 * heartbeat_seconds)
    return LighthouseServer(f"{address}:{PORT}", min_replicas, join_timeout_ms=60_000, heartbeat_timeout_ms=heartbeat)


def start_manager(
    model: nn.Module, optimizer: Any, address: str, lighthouse: str, seconds: float, on_load: Callable[[], None]
) -> Any:
    """Start torchft's manager of one worker.

    Args:
        model: the model.
        optimizer: the inner optimizer.
        address: this host's address.
        lighthouse: the lighthouse's address and port.
        seconds: timeout of collectives and of recovery.
        on_load: called after the worker has loaded a peer's state.
    """

    def load_state(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        on_load()

    def state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    name = f"worker{address.rpartition('.')[2]}"
    return manager_at(
        address, name, lighthouse, seconds, load_state_dict=load_state, state_dict=state, min_replica_size=1
    )


def manager_at(address: str, name: str, lighthouse: str, seconds: float, **options: Any) -> Any:
    """Return torchft's manager of a worker that is one process, and whose quorums block.

    Args:
        address: this host's address.
        name: the worker's name among the replicas.
        lighthouse: the lighthouse's address and port.
        seconds: timeout of collectives and of recovery.
        options: further arguments of ``torchft.Manager``.
    """
    from torchft import Manager, ProcessGroupGloo

    socket.gethostname = lambda: address  # torchft serves its state under this name, which all namespaces share
    store = torch.distributed.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(timedelta(seconds=seconds)),
        use_async_quorum=False,
        timeout=timedelta(seconds=seconds),
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        replica_id=name,
        hostname=address,
        **options,
    )
    manager.store_server = store  # it must live as long as the manager
    return manager


@dataclass(eq=False)
class StreamingDiLoCo(L.Callback):
    """Syncs with torchft's Streaming DiLoCo, at its longest overlap. The Trainer's own strategy must never sync.

    Args:
        addresses: the address of each rank's host.
        period: steps between two syncs of a fragment.
        outer_lr: the learning rate of the outer optimizer.
        outer_momentum: its Nesterov momentum.
        keep_local: the weight of the local parameters when a result arrives.
    """

    addresses: list[str]
    period: int = PERIOD
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    keep_local: float = 0.0

    def on_train_start(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        """Start the lighthouse on rank 0, and register torchft's hooks on the optimizer."""
        os.environ.setdefault("RUST_LOG", "error")  # torchft reads this at import, and otherwise logs every quorum
        from torchft.local_sgd import DiLoCo

        rank, optimizer, first = trainer.global_rank, trainer.optimizers[0], self.addresses[0]
        self.lighthouse = start_lighthouse(first, len(self.addresses), 60) if rank == 0 else None
        trainer.strategy.barrier()
        self.manager = start_manager(module, optimizer, self.addresses[rank], f"{first}:{PORT}", 120, lambda: None)
        groups: list[list[Tensor]] = [[] for _ in range(FRAGMENTS)]
        for p in sorted(module.parameters(), key=lambda p: -p.numel()):
            min(groups, key=lambda group: sum(map(torch.numel, group))).append(p)
        outer = [torch.optim.SGD(group, self.outer_lr, self.outer_momentum, nesterov=True) for group in groups]
        options = {"pin_memory": False, "use_bucketization": True, "fragment_update_alpha": self.keep_local}
        options["fragment_sync_delay"] = self.period // FRAGMENTS - 1
        self.diloco = DiLoCo(self.manager, [*map(nn.ParameterList, groups)], optimizer, outer, self.period, **options)
        self.diloco.__enter__()

    def on_train_end(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        """Stop torchft, and fail unless every sync was committed: a failed one would look fast."""
        self.diloco.__exit__(None, None, None)
        trainer.strategy.barrier()
        self.manager.shutdown(wait=False)
        if (committed := self.manager.current_step()) != (due := trainer.global_step * FRAGMENTS // self.period):
            raise RuntimeError(f"torchft committed {committed} of {due} syncs, so its step time is not valid.")
