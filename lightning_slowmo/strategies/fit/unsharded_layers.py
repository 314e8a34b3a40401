"""Keeps the layers outside every ``fully_shard`` call equal within a worker that takes local steps."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from lightning_slowmo.communication.buckets import on_device
from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.quantized.fsdp_buckets import Bucket
from lightning_slowmo.quantized.fsdp_replicas import _ranks_of
from lightning_slowmo.quantized.model_mesh import fsdp_parameters
from lightning_slowmo.runtime.model_tensors import ignored_names


class UnshardedLayers:
    """The parameters of which each data-parallel rank has a copy, and whose gradients FSDP2 does not average.

    Args:
        model: the model. What it lists in ``_ddp_params_and_buffers_to_ignore`` stays local to each process.
        mesh: the data-parallel ranks of this worker.
    """

    def __init__(self, model: nn.Module, mesh: DeviceMesh) -> None:
        others = set(mesh.mesh.tolist()) - {dist.get_rank()}
        ignored = ignored_names(model)
        of_fsdp = fsdp_parameters(model.modules())
        candidates = (p for name, p in model.named_parameters() if name not in ignored and p not in of_fsdp)
        self._parameters = [p for p in candidates if others and p.numel() and others.isdisjoint(_ranks_of(p))]
        tables = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
        self._sparse = {table.weight for table in tables if table.sparse}
        self._group: Any = mesh.get_group()

    def equalize(self, frozen: bool = False) -> None:
        """Collective: copy the first rank's trained weights if the others' differ, and optionally the frozen ones."""
        if chosen := [p for p in self._parameters if frozen or p.requires_grad]:
            broadcast_if_different(Workers(self._group), chosen)

    @torch.no_grad()
    def average_gradients(self) -> None:
        """Collective: all-reduce the gradients exactly. A parameter that no rank has used keeps None."""
        trained = [p for p in self._parameters if p.requires_grad]
        if not trained:
            return
        used, kinds = self._used(trained), defaultdict(list)
        for p in used:
            kinds[p.dtype, p.device].append(p)
            if p.grad is not None and p.grad.is_sparse:
                p.grad = p.grad.to_dense()
        for parameters in kinds.values():
            bucket = Bucket(0, None, self._group, parameters)
            bucket.launch()
            bucket.finish(set(parameters))
        for p in self._sparse.intersection(used):
            p.grad = p.grad.to_sparse(1)  # type: ignore[union-attr]

    def _used(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Collective: return the parameters with a gradient on any rank. Only a rank that lacks one waits."""
        own = tuple(p.grad is not None for p in parameters)
        counts = on_device(own, parameters[0].device).clone()
        dist.all_reduce(counts, group=self._group)
        return [p for p, count in zip(parameters, own if all(own) else counts.tolist(), strict=True) if count]
