"""Count the kernel launches, host waits and memory that a strategy adds on a GPU, without a GPU.

    python -m benchmarks.compute.launches [--models resnet50] [--strategies lean] [--details]

An engine trains a model of the real size on the emulated GPU, as one of four workers. Tensors have
shapes but no values, forward and backward passes are left out, and collectives send nothing. Launches are **estimated**
from the dispatched operators. Launches and waits are those of the training thread; *background* counts the launches of
the transfers' threads. A *drain* makes the host wait for all kernels that it has launched; a *poll* waits only for a
collective, or for a copy that no drain has followed. Memory is the peak of the package's tensors, in float32 copies of
the parameters, summed over the memory pools of the two streams.
"""

import argparse
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from mmap import MAP_PRIVATE, mmap
from pathlib import Path
from threading import current_thread
from typing import Any
from unittest.mock import patch
from weakref import finalize

import torch
from torch import Tensor, nn
from torchvision.models import resnet50

import lightning_slowmo
from benchmarks.emulated_gpu.device import CARD, COPIES, READ, OnCard, aten, bare, leaves, mapped
from benchmarks.emulated_gpu.streams import PretendWithStreams
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo import PRESETS, Algorithm, Engine, Lean, Workers
from lightning_slowmo.communication.transfer import BackgroundThread

WORKERS, STEPS = 4, 24
PACKAGE = f"{Path(lightning_slowmo.__file__).parent}/"
NO_KERNEL = {
    aten.empty,
    aten.empty_like,
    aten.empty_strided,
    aten.new_empty,
    aten._unsafe_view,
    aten._local_scalar_dense,
}
TENSORS_PER_KERNEL = 64


def gpt2() -> nn.Module:
    """Return the parameters of GPT-2 small, whose output layer is tied to its embedding table."""
    sizes = (768, 2304), (768, 768), (768, 3072), (3072, 768)
    blocks = [layer for _ in range(12) for layer in (*map(nn.LayerNorm, (768, 768)), *(nn.Linear(*s) for s in sizes))]
    return nn.Sequential(nn.Linear(768, 50257, bias=False), nn.Embedding(1024, 768), *blocks, nn.LayerNorm(768))


MODELS: dict[str, tuple[Callable[[], nn.Module], Callable[..., torch.optim.Optimizer]]] = {
    "resnet50": (resnet50, partial(torch.optim.SGD, lr=0.1, momentum=0.9, foreach=True)),
    "gpt2": (gpt2, partial(torch.optim.AdamW, foreach=True)),
}
STRATEGIES: dict[str, tuple[Algorithm, int]] = {
    "slowmo": (PRESETS["slowmo"], 12),
    "lean_at_first": (PRESETS["lean"], 6),
    "lean": (Lean(24), 24),
}
"""Each strategy, and its period."""


def kernels(function: Any, args: Sequence[Any]) -> int:
    """Return the number of kernels that an operator launches."""
    kind = function.overloadpacket
    if function.is_view or kind in NO_KERNEL:
        return 0
    if kind.__name__.startswith("_foreach_") or kind in (aten.cat, aten.stack):
        lists = [each for each in args if isinstance(each, list | tuple) and isinstance(each[0], Tensor)]
        strides = [[[s for n, s in zip(t.shape, t.stride(), strict=True) if n > 1] for t in ts] for ts in lists]
        fused = len({t.dtype for ts in lists for t in ts}) == 1 and all(each == strides[0] for each in strides)
        return -(-len(lists[0]) // TENSORS_PER_KERNEL) if fused else len(lists[0])
    return 2 if kind in (aten.baddbmm, aten.constant_pad_nd) else 1  # these first copy or fill their result


def caller() -> str | None:
    """Return the innermost function of the package on the stack."""
    frame: Any = sys._getframe(1)
    while frame and not frame.f_code.co_filename.startswith(PACKAGE):
        frame = frame.f_back
    return frame and f"{frame.f_code.co_filename.removeprefix(PACKAGE)}:{frame.f_code.co_name}"


class CountingGPU(PretendWithStreams):
    """An emulated GPU that computes only shapes, and counts what the package asks of it."""

    counts_all_tensors = False  # or only the memory that the package allocates

    def __enter__(self) -> CountingGPU:
        super().__enter__()
        self.counts, self.live, self.peak = Counter[tuple[str, str]](), Counter[Any](), Counter[Any]()
        self.unfinished: set[Any] = set()  # the events since the last drain
        events = {
            "record": lambda event, _: self.unfinished.add(event),
            "synchronize": lambda event: self.count("polls", event in self.unfinished),
        }
        self.patches.insert(0, patch.multiple(torch.cuda.Event, **events))
        self.patches[0].start()
        return self

    def count(self, what: str, number: int = 1) -> None:
        if isinstance(current_thread(), BackgroundThread):
            what = "background" if what == "launches" else "background waits"
        if what == "drains" and number:
            self.unfinished.clear()
        if where := caller():
            self.counts[what, where] += number

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        kwargs, kind = kwargs or {}, function.overloadpacket
        tensors = [t for t in leaves([args, [*kwargs.values()]]) if isinstance(t, Tensor)]
        known, device = {id(t.inner): t for t in tensors if isinstance(t, OnCard)}, kwargs.get("device")
        on_gpu = bool(known) if device is None else device.type != "cpu"
        if not known and not on_gpu:  # pinning would need a driver
            return function(*args, **{name: value for name, value in kwargs.items() if name != "pin_memory"})
        self.count("launches", kernels(function, args))
        crosses = kind in COPIES and (bool(known) != on_gpu or not all(isinstance(t, OnCard) for t in tensors))
        self.count("drains", kind in READ or (crosses and not kwargs.get("non_blocking")))
        out = without_values(function, mapped(bare, args), {k: mapped(bare, v) for k, v in kwargs.items()}, on_gpu)
        if (
            on_gpu
            and not function.is_view
            and not function._schema.is_mutable
            and (self.counts_all_tensors or caller())
        ):
            mapped(self.allocate, out)
        return mapped(lambda t: known[id(t)] if id(t) in known else OnCard(t), out) if on_gpu else out

    def allocate(self, t: Tensor) -> None:
        storage: Any = t.untyped_storage()
        if not hasattr(storage, "freed"):
            storage.freed = finalize(storage, self.live.subtract, {self.current: storage.nbytes()})
            self.live[self.current] += storage.nbytes()
            self.peak |= self.live


def without_values(function: Any, args: Any, kwargs: dict[str, Any], on_gpu: bool) -> Any:
    """Return an operator's result as a meta tensor, or zeros where the host reads it. Tiny tensors keep values."""
    tensors = [t for t in leaves(args) if isinstance(t, Tensor)]
    if meta := any(t.is_meta for t in tensors):
        if function._schema.is_mutable:
            return kwargs.get("out", args[0]) if function._schema.returns else None
        if function.overloadpacket is aten._local_scalar_dense:
            return 0
        if function.overloadpacket is aten.equal:
            return True
    large = not tensors and isinstance(args[0], list) and torch.Size(args[0]).numel() > 4  # optimizer probes are tiny
    if on_gpu and function.overloadpacket in (aten._to_copy, aten.empty_like):
        large = args[0].is_floating_point() and args[0].numel() > 4
    device = torch.device("meta" if meta or large else "cpu")
    out = function(
        *mapped(lambda t: t.to(device) if t.dim() else t, args),
        **kwargs | {name: value for name, value in {"device": device, "pin_memory": False}.items() if name in kwargs},
    )
    return out if on_gpu or not meta else untouched_zeros(out)


def untouched_zeros(like: Tensor) -> Tensor:
    """Return zeros on the host. If they are many, they take no memory until they are written."""
    if like.nbytes < 2**20:
        return torch.zeros(like.shape, dtype=like.dtype)
    return torch.frombuffer(mmap(-1, like.nbytes, MAP_PRIVATE), dtype=like.dtype).view(like.shape)


class SilentWorkers(Workers):
    """One of several identical workers over NCCL, whose collectives send nothing."""

    def __init__(self, gpu: Any, rank: int, size: int | None = None) -> None:
        super().__init__()
        self.gpu, self.group, self.rank = gpu, object(), rank
        self.size = self.processes = size or WORKERS
        self.lanes = [{self.group: object()}]

    @property
    def peers(self) -> list[int]:
        return [*range(self.size)]

    def gather_numbers(self, header: Tensor) -> Callable[[], Tensor]:
        return lambda: header.expand(self.size, -1)

    def gather_objects(self, value: Any) -> list[Any]:
        return [value] * self.size

    def run_in_background(self, function: Callable[[], None]) -> Callable[[], None]:
        join = super().run_in_background(function)
        join()  # so that no count depends on timing
        return join

    def close(self) -> None:
        """Do nothing: there are no process groups."""

    def _start(self, operation: Any, group: Any, tensors: Sequence[Tensor]) -> Callable[[], None]:
        self.gpu.count("launches", group is self.group)
        return lambda: self.gpu.count("polls")


def measure(model: nn.Module, make_optimizer: Any, strategy: str, rank: int = 0) -> tuple[Counter[Any], float]:
    """Return the counts of one period, by kind and function, and the peak memory in copies of a meta model."""
    algorithm, period = STRATEGIES[strategy]
    with CountingGPU() as gpu, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # all workers are copies of this one
        optimizer = make_optimizer(model.to(CARD).parameters())
        engine, periods = Engine(algorithm, [optimizer], SilentWorkers(gpu, rank), model, defer_outer_step=True), []
        engine.guard.check = lambda *_: None  # type: ignore[method-assign]  # it becomes ever rarer
        for step in range(max(3 * period, STEPS)):
            if step % period == 0:
                periods.append(gpu.counts.copy())
            engine.before_batch()
            for p in model.parameters():
                p.grad = torch.empty_like(p)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return gpu.counts - periods[-1], gpu.peak.total() / sum(4 * p.numel() for p in model.parameters())


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one row per model and strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=STRATEGIES)
    parser.add_argument("--rank", type=int, default=0, help="the worker; 0 owns the most matrices")
    parser.add_argument("--details", action="store_true", help="list the functions that launch and wait")
    add_out_argument(parser, "launches")
    given = parser.parse_args(arguments)
    kinds, details = ("launches", "drains", "polls", "background"), []
    with printed_table(["model", "strategy"], ["period", *kinds, "copies"]) as print_row:
        for name, strategy in product(given.models, given.strategies):
            with torch.device("meta"):
                model = MODELS[name][0]()
            counts, copies = measure(model, MODELS[name][1], strategy, given.rank)
            totals = [sum(number for key, number in counts.items() if kind in key) for kind in kinds]
            run = {"model": name, "strategy": strategy, "period": STRATEGIES[strategy][1]}
            append_row(given.out, run | dict(zip(kinds, totals, strict=True)) | {"copies": copies})
            print_row(*run.values(), *totals, f"{copies:.1f}")
            details.append(f"{name}, {strategy}:")
            details += [f"{number:10} {kind:17}{where}" for (kind, where), number in counts.most_common()]
    if given.details:
        print("\n".join(details))


if __name__ == "__main__":
    main()
