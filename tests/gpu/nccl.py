"""NCCL for the pretend GPU: gloo groups that accept only its tensors, and record the operations in flight."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from threading import Event, current_thread, main_thread
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

from lightning_slowmo.communication import workers


class PretendNCCL(ExitStack):
    """Lets ``Workers.from_world(device=CARD)`` create NCCL groups in this context.

    Attributes:
        groups: the groups that were created with the backend "nccl".
        in_flight: their operations that have been launched and not waited for.
        launched: the number of their operations so far.
        aborted: for each of these groups, whether it has been aborted.
    """

    def __enter__(self) -> PretendNCCL:
        self.aborted: dict[Any, Event] = {}
        self.groups, self.in_flight, self.launched = self.aborted.keys(), set(), 0
        create = dist.new_subgroups_by_enumeration

        def new_subgroups(*arguments: Any, backend: str, **options: Any) -> Any:
            own, every = create(*arguments, backend="gloo", **options)
            if "nccl" in backend:
                self.aborted[own] = Event()
            return own, every

        self.enter_context(patch.object(dist, "new_subgroups_by_enumeration", new_subgroups))
        self.enter_context(patch.object(dist.ProcessGroup, "abort", lambda group: self.aborted[group].set()))
        self.enter_context(patch.object(workers, "all_gather", self._collective(workers.all_gather)))
        for name in ("all_reduce", "broadcast", "all_to_all_single"):
            self.enter_context(patch.object(dist, name, self._collective(getattr(dist, name))))
        self.enter_context(patch.object(dist, "batch_isend_irecv", self._point_to_point))
        return self

    def _collective(self, operation: Callable[..., Any]) -> Callable[..., Any]:
        def launch(*tensors: torch.Tensor, group: Any = None, **options: Any) -> Any:
            assert all(t.is_cuda == (group in self.groups) for t in tensors), "the backend does not fit the device"
            work = operation(*tensors, group=group, **options)
            if group not in self.groups:
                return work
            assert current_thread() is main_thread(), "NCCL is used by two threads"
            self.in_flight.add(work)
            self.launched += 1

            def wait() -> None:
                work.wait()
                self.in_flight.remove(work)

            return SimpleNamespace(is_completed=lambda: True, wait=wait)  # gloo's sends complete only in wait()

        return launch

    def _point_to_point(self, operations: list[dist.P2POp]) -> list[Any]:
        works = []
        for each in operations:
            launch, peer = self._collective(each.op), "group_dst" if each.op is dist.isend else "group_src"
            works.append(launch(each.tensor, group=each.group, **{peer: each.group_peer}))
        return works
