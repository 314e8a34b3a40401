"""torchft's DiLoCo, made deterministic: every quorum waits for all workers, and none recovers from a peer."""

import os
import socket

import torch
import torch.distributed as dist

from benchmarks.hosts import torchft_peer
from benchmarks.hosts.processes import busy, free_port
from benchmarks.parity import image_loop
from benchmarks.parity.runs import Run
from benchmarks.parity.tasks import Images

HOST = "127.0.0.1"


def diloco(rank: int, run: Run[Images], sync_every: int, outer_lr: float, outer_momentum: float) -> None:
    """Classify images with local steps, and an outer step of Nesterov SGD."""
    os.environ["RUST_LOG"] = "error"  # torchft reads this at import, and otherwise logs every quorum
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    dist.init_process_group("gloo")
    socket.gethostname = lambda: HOST  # the lighthouse announces itself under this name
    workers = dist.get_world_size()
    addresses = [f"{HOST}:{free_port()}"]
    lighthouse = LighthouseServer(addresses[0], min_replicas=workers) if rank == 0 else None
    dist.broadcast_object_list(addresses)
    manager = torchft_peer.manager_at(
        HOST,
        f"worker{rank}",
        addresses[0],
        60 * busy(),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=workers,
        init_sync=False,  # all workers have the same first weights
    )
    model = run.task.network()
    optimizer = image_loop.sgd(model)
    outer = torch.optim.SGD(model.parameters(), outer_lr, outer_momentum, nesterov=True)
    with DiLoCo(manager, [model], optimizer, outer, sync_every, pin_memory=False):
        for _ in image_loop.updates(rank, run, model, optimizer):
            pass
    dist.barrier()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()
