"""NCCL for the pretend GPU: gloo groups that accept only its tensors, and record the operations in flight."""

from collections.abc import Callable
from contextlib import ExitStack
from threading import Event, current_thread, main_thread
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed import device_mesh, distributed_c10d

from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import Stream


class FutureOnStreams:
    """A CUDA future: it records the current stream's work with its result, and makes a waiting stream follow that."""

    __class_getitem__ = classmethod(lambda cls, _: cls)

    def __init__(self, devices):
        assert devices == [CARD]

    def set_result(self, result):
        self.result, self.recorded = result, Stream()
        self.recorded.wait_stream(torch.cuda.current_stream(CARD))

    def wait(self):
        torch.cuda.current_stream(CARD).wait_stream(self.recorded)
        return self.result


class PretendNCCL(ExitStack):
    """Lets ``torch.distributed`` create NCCL groups in this context.

    The default group is bound to the GPU, as Lightning binds it. gloo groups go through torch's own code, which fails
    here wherever it would let some ranks alone split NCCL's communicator.

    Args:
        backend: the backend for which a default group stands that exists already.

    Attributes:
        groups: the groups that were created with the backend "nccl".
        in_flight: their operations that have been launched and not waited for.
        launched: the number of their operations so far.
        aborted: for each of these groups, whether it has been aborted.
    """

    def __init__(self, backend: str = "nccl") -> None:
        super().__init__()
        self._backend = backend

    def __enter__(self) -> PretendNCCL:
        self.aborted: dict[Any, Event] = {}
        self.groups, self.in_flight, self.launched = self.aborted.keys(), set(), 0
        self._also_for_cpus: set[Any] = set()
        if dist.is_initialized():
            self._bind(self._backend, CARD)
        self._replace("init_process_group", self._init_process_group)
        self._replace("new_group", self._new_group, distributed_c10d, device_mesh)
        self._replace("get_backend", lambda function: self._naming(function, "nccl"))
        self._replace("get_backend_config", lambda function: self._naming(function, "cuda:nccl"))
        self._replace("barrier", self._barrier)
        for name in ("all_reduce", "broadcast", "all_to_all_single", "all_gather_single"):
            self._replace(name, self._collective)
        self.enter_context(patch.object(dist.ProcessGroup, "abort", lambda group: self.aborted[group].set()))
        self.enter_context(patch.object(dist, "batch_isend_irecv", self._point_to_point))
        return self

    def _replace(self, name: str, wrap: Callable[[Any], Any], *importers: Any) -> None:
        replacement = wrap(getattr(dist, name))
        for module in (dist, *importers):
            self.enter_context(patch.object(module, name, replacement))

    def _bind(self, backend: str, device: torch.device | None) -> None:
        dist.group.WORLD.bound_device_id = device
        self.callback(setattr, dist.group.WORLD, "bound_device_id", None)
        if "nccl" in backend:
            self._add(dist.group.WORLD, backend)

    def _add(self, group: Any, backend: str) -> None:
        self.aborted[group] = Event()
        if "cpu:gloo" in backend:
            self._also_for_cpus.add(group)

    def _init_process_group(self, initialize: Callable[..., None]) -> Callable[..., None]:
        def init_process_group(backend: str, device_id: torch.device | None = None, **options: Any) -> None:
            initialize("gloo", **options)
            self._bind(backend, device_id)

        return init_process_group

    def _new_group(self, create: Callable[..., Any]) -> Callable[..., Any]:
        def new_group(ranks: Any = None, timeout: Any = None, backend: str | None = None, **options: Any) -> Any:
            if "nccl" not in (backend or dist.get_backend()):
                return create(ranks, timeout, backend, **options)
            world = dist.group.WORLD
            device, world.bound_device_id = world.bound_device_id, None  # all ranks would take part in this split
            assert device is None or world in self.groups, "NCCL cannot be split from gloo"
            group = create(ranks, timeout, "gloo", **options)
            world.bound_device_id = device
            if group != dist.GroupMember.NON_GROUP_MEMBER:
                self._add(group, backend or "nccl")
            return group

        return new_group

    def _naming(self, function: Callable[[Any], str], name: str) -> Callable[..., str]:
        return lambda group=None: name if (group or dist.group.WORLD) in self.groups else function(group)

    def _barrier(self, barrier: Callable[[Any], None]) -> Callable[..., None]:
        def wait_for_all(group: Any = None, device_ids: Any = None) -> None:
            if (group or dist.group.WORLD).bound_device_id is None:
                barrier(group)
            else:  # torch would allocate a tensor on the real GPU
                distributed_c10d.all_reduce(torch.zeros(1), group=group)

        return wait_for_all

    def _collective(self, operation: Callable[..., Any]) -> Callable[..., Any]:
        def launch(*arguments: Any, group: Any = None, **options: Any) -> Any:
            over_nccl = (group or dist.group.WORLD) in self.groups
            on_gpu = {t.is_cuda for t in arguments if isinstance(t, torch.Tensor)}
            if on_gpu == {False} and (group or dist.group.WORLD) in self._also_for_cpus:
                return operation(*arguments, group=group, **options)
            assert on_gpu == {over_nccl} or dist.group.WORLD not in self.groups, "the backend does not fit the device"
            if over_nccl and options.get("op") is dist.ReduceOp.AVG:  # gloo cannot average integers
                launch(*arguments, group=group)
                return arguments[0].copy_(arguments[0] / dist.get_world_size(group))
            work = operation(*arguments, group=group, **options)
            if not over_nccl:
                return work
            assert current_thread() is main_thread(), "NCCL is used by two threads"
            self.launched += 1
            if work is None:
                return None
            self.in_flight.add(work)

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
