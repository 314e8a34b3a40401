"""A GPU for machines without one: tensors that say ``cuda:3``, refuse to meet the CPU's, and are computed on the CPU.

    with Pretend() as card:
        model = Net().to(CARD)
        ...
    assert card.waits == 0

It finds what a first run on a real GPU would: tensors on two devices, a tensor on another GPU or on ``"cuda"`` without
an index, generators of the wrong device, a GPU's tensors in NumPy, and steps in which the host waits for the GPU.
Matrix products round their inputs to TF32 if torch's precision setting allows that. It says nothing of speed or the
order of summation; :mod:`benchmarks.emulated_gpu.streams` adds streams, and the tests add NCCL.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from threading import current_thread
from typing import Any
from unittest.mock import patch
from weakref import WeakValueDictionary

import torch
from lightning.pytorch.accelerators import CPUAccelerator
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode

from lightning_slowmo.communication.buckets import on_device
from lightning_slowmo.communication.transfer import Job
from lightning_slowmo.communication.wait_clock import WaitClock

CARD = torch.device("cuda", 3)
"""Not GPU 0, which is the current device of every new thread, and would hide a missing ``set_device``."""

aten = torch.ops.aten
COPIES = {aten._to_copy, aten.copy_, aten._foreach_copy_}
"""What tensors of two devices may meet in. The host waits for the GPU, unless the copy is non-blocking."""

INDEXED = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
"""Where places may be on the CPU, if the values are on a GPU."""

JOINED = {aten.cat, aten.stack, aten._foreach_norm}
"""What refuses single numbers of the CPU, too, which the GPU else takes like Python's."""

READ = {aten._local_scalar_dense, aten.equal, aten.nonzero, aten.masked_select, aten.bincount, aten._unique2}
"""Whose result, or its size, the host reads."""

UNSTEADY = {aten.bincount, aten.cumsum, aten.histc, aten.kthvalue, aten.median}
"""What refuses numbers with fractions on a GPU under ``torch.use_deterministic_algorithms(True)``."""

PRODUCTS = {aten.mm: 0, aten.bmm: 0, aten.addmm: 1, aten.baddbmm: 1, aten.baddbmm_: 1}
"""Matrix products, and the position of the first of their two factors."""


def to_tf32(x: Tensor) -> Tensor:
    """Round a float32 tensor to the 10 mantissa bits of TF32, as tensor cores do with their inputs."""
    return (x.view(torch.int32) + 0x1000).bitwise_and_(-0x2000).view(x.dtype) if x.dtype == torch.float32 else x


@contextmanager
def tf32(allowed: bool = True) -> Iterator[None]:
    """Allow TF32 in this context, in the way that Lightning recommends at start-up."""
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high" if allowed else "highest")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)


class OnCard(Tensor):
    """Wraps a tensor of the CPU."""

    inner: Tensor

    @staticmethod
    def __new__(cls, inner: Tensor) -> OnCard:
        # To torch's C++ it is on "meta", which needs no driver; "cpu" would make .cpu() do nothing.
        like = {"dtype": inner.dtype, "layout": inner.layout, "device": "meta"}
        made = Tensor._make_wrapper_subclass(cls, inner.size(), inner.stride(), inner.storage_offset(), **like)
        made.inner = inner
        return made

    device = property(lambda self: CARD)
    is_cuda = property(lambda self: True)
    is_cpu = is_meta = property(lambda self: False)
    __torch_function__ = torch._C._disabled_torch_function_impl

    @property
    def data(self) -> Tensor:
        return self.detach()

    @data.setter
    def data(self, new: OnCard) -> None:
        Tensor.data.__set__(self, new)
        self.inner = new.inner

    def to(self, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
        device, dtype, non_blocking, layout = torch._C._nn._parse_to(*args, **kwargs)
        check_device(device)
        stays = device is None or device.type != "cpu"
        if stays and not copy and layout is None and dtype in (None, self.dtype):
            return self
        return aten._to_copy(
            self, dtype=dtype, device=CARD if stays else device, non_blocking=non_blocking, memory_format=layout
        )

    def data_ptr(self) -> int:
        return self.inner.data_ptr()

    def numpy(self, *_: Any, **__: Any) -> None:
        raise TypeError(f"can't convert {CARD} device type tensor to numpy. Use Tensor.cpu() first")

    __array__ = numpy

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def __reduce_ex__(self, protocol: Any) -> Any:  # what is saved can be loaded where there is no GPU
        return self.inner.__reduce_ex__(protocol)

    def __repr__(self, **_: Any) -> str:
        return f"OnCard({self.inner!r})"

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        return compute(function, args, kwargs or {})[0]


def leaves(given: Any) -> Iterator[Any]:
    """All that is in nested lists."""
    for each in given:
        if isinstance(each, (list, tuple)):
            yield from leaves(each)
        else:
            yield each


def mapped(function: Callable[[Tensor], Any], given: Any) -> Any:
    """Apply a function to all tensors in nested lists."""
    if isinstance(given, (list, tuple)):
        return type(given)(mapped(function, each) for each in given)
    return function(given) if isinstance(given, Tensor) else given


def check_device(device: torch.device | None) -> None:
    """Refuse any GPU but :data:`CARD`. Without an index it would be the current one, which is GPU 0 in a new thread."""
    if device is not None and device.type == "cuda" and device != CARD:
        raise RuntimeError(f"Expected all tensors to be on the same device, but found {CARD} and {device}")


@cache
def arguments_of(function: Any) -> list[tuple[str, bool]]:
    """Return the name of each argument of an operation, and whether it is overwritten."""
    return [(each.name, bool(each.alias_info and each.alias_info.is_write)) for each in function._schema.arguments]


def check_destinations(function: Any, args: tuple, kwargs: dict[str, Any]) -> None:
    """Refuse what an operation on a GPU's tensors cannot write."""
    places = [(index, name) for index, (name, writes) in enumerate(arguments_of(function)) if writes]
    values = [args[index] if index < len(args) else kwargs.get(name) for index, name in places]
    if not (written := [t for t in leaves(values) if isinstance(t, Tensor)]):
        return
    if function.overloadpacket not in COPIES and not all(isinstance(t, OnCard) for t in written):
        raise RuntimeError(f"Expected all tensors to be on the same device, but found {CARD} and cpu ({function})")


def compute(function: Any, args: tuple, kwargs: dict[str, Any]) -> tuple[Any, bool]:
    """Do on the CPU what a GPU is asked for, or raise what it would; also says whether the host waits for it."""
    kind, given = function.overloadpacket, [*leaves(args), *leaves(kwargs.values())]
    tensors = [each for each in given if isinstance(each, Tensor)]
    cards = [t for t in tensors if isinstance(t, OnCard)]
    others = [t for t in tensors if not isinstance(t, OnCard) and (t.dim() or kind in JOINED)]
    device = kwargs.get("device")
    check_device(device)
    if cards:
        check_destinations(function, args, kwargs)
    to_card = bool(cards) if device is None else device.type != "cpu"
    if cards and others and kind not in COPIES and not (kind in INDEXED and isinstance(tensors[0], OnCard)):
        raise RuntimeError(f"Expected all tensors to be on the same device, but found {CARD} and cpu ({function})")
    if any(t.is_meta for t in others):
        raise NotImplementedError(f"torch makes a tensor of a list in C++, and leaves the pretend GPU out ({function})")
    for each in (GENERATORS.get(each._cdata) for each in given if isinstance(each, torch._C.Generator)):
        if each is not None and (each.device.type == "cuda") != to_card:
            raise RuntimeError(f"Expected a generator on {device or CARD} but found one on {each.device} ({function})")
    if cards and kind in UNSTEADY and torch.are_deterministic_algorithms_enabled() and cards[-1].is_floating_point():
        raise RuntimeError(f"{function} does not have a deterministic implementation")
    moves = kind in COPIES and (0 < len(cards) < len(tensors) or bool(cards) != to_card)
    waits = moves and not (kwargs.get("non_blocking") or args[2:] == (True,))
    waits |= bool(cards) and (kind in READ or (kind in INDEXED and (bool(others) or has_mask(args[1]))))
    placed = kwargs | ({"device": torch.device("cpu")} if device is not None else {})
    if kwargs.get("pin_memory"):
        placed["pin_memory"] = False
    inner = {name: mapped(bare, value) for name, value in placed.items()}
    arguments = [*mapped(bare, args)]
    if cards and kind in PRODUCTS and torch.backends.cuda.matmul.fp32_precision == "tf32":
        factors = slice(PRODUCTS[kind], PRODUCTS[kind] + 2)
        arguments[factors] = map(to_tf32, arguments[factors])
    out = function(*arguments, **inner)
    if kind is aten.copy_:
        return args[0], waits
    known = {id(t.inner): t for t in cards}
    return mapped(lambda t: known[id(t)] if id(t) in known else OnCard(t), out) if to_card else out, waits


def bare(t: Tensor) -> Tensor:
    return t.inner if isinstance(t, OnCard) else t


def has_mask(places: Any) -> bool:
    return any(isinstance(each, Tensor) and each.dtype in (torch.bool, torch.uint8) for each in places)


class Generator(torch.Generator):
    """A source of random numbers that says on which device it is. As with CUDA, the device changes the numbers."""

    def __new__(cls, device: Any = "cpu") -> Generator:
        return super().__new__(cls)

    def __init__(self, device: Any = "cpu") -> None:
        self.where = torch.device(device)
        GENERATORS[self._cdata] = self

    def manual_seed(self, seed: int) -> Generator:
        return super().manual_seed(seed ^ (self.where.type == "cuda"))

    device = property(lambda self: self.where)


GENERATORS: WeakValueDictionary[int, Generator] = WeakValueDictionary()
"""The generators by the address of their C++ object: torch 2.10 passes operators a new Python object for it."""


class Pretend(TorchDispatchMode):
    """Lets this machine have a GPU in this context.

    Attributes:
        given: how many operations the GPU was given.
        waits: how often the host waited until the GPU had done all of them.
        current_devices: the GPU of each thread that has chosen one.
    """

    def __enter__(self) -> Pretend:
        self.given = self.waits = 0
        self.current_devices = {current_thread(): CARD}
        on_device.cache_clear()  # it holds tensors of another pretend GPU
        card, make = self, torch.tensor

        class Event:
            """Waiting for what the GPU did before its latest operations does not count: it is done, or soon."""

            def __init__(self, enable_timing: bool = False) -> None:
                self.has_time = enable_timing

            def query(self) -> bool:
                return self.place < card.given

            def elapsed_time(self, later: Event) -> float:
                """Return a millisecond for each operation in between."""
                assert self.has_time and later.has_time and self.query() and later.query()  # noqa: PT018
                return later.place - self.place

            def record(self, stream: Any) -> None:  # without one, it would be that of the current GPU
                assert getattr(stream, "device", stream) == CARD
                self.place = card.given

            def synchronize(self) -> None:
                card.waits += self.place == card.given

        def tensor(data: Any, *args: Any, device: Any = None, **kwargs: Any) -> Tensor:
            made = make(data, *args, **kwargs)
            return made if device is None else made.to(device)  # C++ would not ask the mode

        changed = {"tensor": tensor, "Generator": Generator, "cuda._lazy_init": lambda: None, "cuda.Event": Event}
        changed["cuda.get_device_capability"] = lambda device: (8, 0)
        changed["cuda._sleep"] = lambda cycles: None
        changed["cuda.is_current_stream_capturing"] = lambda: False
        changed["cuda.get_rng_state"] = lambda device: torch.get_rng_state()  # it draws with the CPU's generator
        changed["cuda.set_rng_state"] = lambda state, device: torch.set_rng_state(state)
        changed["cuda.current_stream"] = lambda device: device
        changed["cuda.set_device"] = lambda device: card.current_devices.update({current_thread(): device})
        self.patches = [patch(f"torch.{name}", value) for name, value in changed.items()]
        self.patches.append(patch.object(WaitClock, "active", None))  # one of this GPU must not outlive it
        run = Job.run

        def run_on_this_gpu(job: Job) -> None:  # a dispatch mode belongs to one thread
            _push_mode(card)
            try:
                run(job)
            finally:
                _pop_mode()

        self.patches.append(patch.object(Job, "run", run_on_this_gpu))
        for each in self.patches:
            each.start()
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        for each in self.patches:
            each.stop()

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        out, waits = compute(function, args, kwargs or {})
        self.given += 1
        self.waits += waits
        return out


class PretendAccelerator(CPUAccelerator):
    """Lets a Trainer use the GPU of :class:`Pretend`."""

    @staticmethod
    def get_parallel_devices(devices: Any) -> list[torch.device]:
        return [CARD] * devices

    def setup_device(self, device: torch.device) -> None:
        """The CPU's would refuse it."""
