"""``"quantized"`` in the loops that otherwise take local steps: the same calls, with a hook in place of the engine."""

import os
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeGuard

import torch.distributed as dist
from torch.nn import Module

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.communication.wait_clock import note_pause
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.presets import configuration
from lightning_slowmo.quantized.ddp_hook import QuantizedHook
from lightning_slowmo.quantized.fsdp_hook import QuantizedFSDPHook
from lightning_slowmo.quantized.model_mesh import is_sharded
from lightning_slowmo.quantized.timed_hook import report_of
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.report import SyncReport
from lightning_slowmo.strategies.adapters.ddp_wrappers import outside_ddp, wrappers_in
from lightning_slowmo.strategies.adapters.quantized_options import arguments_of, check_known, check_node, settings_of
from lightning_slowmo.strategies.options import Options, options_of_loop, take_arguments
from lightning_slowmo.strategies.quantized_hooks import register_quantized_fsdp_hook, register_quantized_hook


class EqualModels:
    """Lets a script that asks for the averaged model run where all ranks always have it."""

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Return a context that changes nothing: all ranks have the same parameters after every step."""
        note_pause()
        yield


class EqualModelsInALoop(EqualModels):
    """The further calls of :class:`~lightning_slowmo.LocalSteps` that a custom loop makes."""

    def load_averaged_model(self) -> None:
        """Change nothing: every rank has the averaged model."""
        note_pause()

    def set_epoch(self, epoch: int) -> None:
        """Do nothing: the all-reduce has no schedule."""

    def finish(self) -> None:
        """Do nothing: no all-reduce is in flight after a backward pass."""


class HookedSteps(EqualModelsInALoop):
    """Collective: quantize the all-reduce of each DDP wrapper and each hybrid-sharded model, until :meth:`close`.

    Raises:
        ValueError: if a model is trained without DDP, and is not sharded over a mesh with replicas.
    """

    def __init__(
        self,
        models: Sequence[Module],
        config: Quantized,
        node: Hashable,
        allow_divergence: bool = False,
        optimizers: Iterable[Any] = (),
        saved_kinds: Mapping[str, bool] | None = None,
    ) -> None:
        wrappers, unwrapped = [*dict.fromkeys(wrappers_in(models))], outside_ddp(models)
        for model in unwrapped:
            if not is_sharded(model):
                raise ValueError(
                    f"'quantized' is a communication hook of DDP, but {type(model).__name__} has parameters outside "
                    "DDP: wrap it in DistributedDataParallel, which the other algorithms accept too. Accelerate and "
                    "transformers' Trainer may omit that wrapper if they have evaluated the model before training."
                )
            if node is not None:
                raise ValueError("The device mesh of a sharded model determines its workers: remove node.")
        settings, optimizers = settings_of(config), [*optimizers]
        self.hooks: list[QuantizedHook | QuantizedFSDPHook] = [
            register_quantized_fsdp_hook(model, allow_divergence=allow_divergence, **settings) for model in unwrapped
        ]
        self.hooks += [register_quantized_hook(each, node=node, **settings) for each in wrappers]
        for hook in self.hooks:
            hook._use(config)  # which knows the settings that the user has passed
            hook._optimizers.resume(saved_kinds or {})
            hook._choose(optimizers)
        self._final_report: SyncReport | None = None

    @property
    def report(self) -> SyncReport:
        """The all-reduces, the bytes and the time of this worker."""
        return self._final_report or report_of(self.hooks)

    @property
    def workers(self) -> int:
        """The number of replicas between which DDP or FSDP2 would all-reduce."""
        hook = self.hooks[0]
        return (hook._replicas.across if isinstance(hook, QuantizedFSDPHook) else hook._group).size()

    def compare_replicas(self) -> None:
        """Collective: raise a SyncError if the replicas of a sharded model have diverged."""
        for hook in self.hooks:
            if isinstance(hook, QuantizedFSDPHook):
                hook.compare_replicas()

    def explain_time(self) -> None:
        """Log where the time has gone."""
        for hook in self.hooks:
            hook._explain_time()

    def _keep_times_quiet(self) -> None:
        for hook in self.hooks:
            hook._time_split.logs = False

    def close(self) -> None:
        """Release the hooks' threads, and let DDP or FSDP2 all-reduce exactly again."""
        if self._final_report is None:
            self._final_report = self.report
            for hook in self.hooks:
                hook._close()


def runs_as_hook(algorithm: Algorithm, workers: Any = None) -> TypeGuard[Quantized]:
    """Whether an algorithm runs within DDP. A single process and simulated workers have no DDP, and use the engine."""
    processes = dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", 1))
    return isinstance(algorithm, Quantized) and workers is None and processes > 1


def options_of_hook(caller: str) -> list[str]:
    """Return the options that a loop takes beside the settings, where ``"quantized"`` runs as a hook."""
    return ["node", *(name for name in options_of_loop(caller) if name == "log_syncs")]


def take_arguments_and_node(
    caller: str, algorithm: Algorithm | str, options: dict[str, Any], workers: Any = None
) -> tuple[Algorithm, Options, Hashable]:
    """Take the algorithm's settings, the options and the hook's ``node`` out of a loop's keyword arguments.

    Raises:
        TypeError: if an option is unknown, or does not apply to the algorithm.
    """
    algorithm, node = configuration(algorithm), None
    if isinstance(algorithm, Quantized) and workers is None:
        of_engine = [] if runs_as_hook(algorithm) else [*options_of_loop(caller), *arguments_of(Engine)]
        check_known(caller, options, [*options_of_hook(caller), *of_engine])
        node = options.pop("node", None)
        check_node(node)
    return *take_arguments(caller, algorithm, options, Engine), node
