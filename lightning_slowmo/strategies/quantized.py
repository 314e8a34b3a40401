"""``strategy="quantized"``: the DDPStrategy of the Trainer and of Fabric, with the quantized all-reduce as its hook."""

import logging
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from types import ModuleType
from typing import Any, ClassVar, cast, override

import lightning.fabric.strategies
import lightning.pytorch
from lightning.pytorch import strategies
from torch import Tensor
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.checkpoints.checkpoint_io import StreamsCheckpoints
from lightning_slowmo.communication.byte_counts import all_reduce_bytes
from lightning_slowmo.communication.interfaces import name_interface
from lightning_slowmo.communication.wait_clock import note_pause
from lightning_slowmo.costs.model import DDP_BUCKET
from lightning_slowmo.engine.migrations.presets import OPTIMIZERS_KEY, QUANTIZED_KEY, quantized_settings
from lightning_slowmo.quantized.all_reduce import PASSES_PER_STEP
from lightning_slowmo.quantized.ddp_hook import QuantizedHook, bucket_options
from lightning_slowmo.quantized.precision import choose_precision, is_elementwise
from lightning_slowmo.quantized.timed_hook import TimedHook, report_of
from lightning_slowmo.runtime.report import SyncReport
from lightning_slowmo.runtime.settings import resumed, stored
from lightning_slowmo.strategies.adapters.equal_weights import sending_only_differences
from lightning_slowmo.strategies.adapters.quantized_loop import EqualModels, EqualModelsInALoop
from lightning_slowmo.strategies.adapters.quantized_options import check_node, check_strategy_options, settings_of
from lightning_slowmo.strategies.fit.sync_log import _describe_link, describe_volume, gradient_bytes, hook_metrics
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.first_host import LoadsFromFirstHost, located_by_fabric
from lightning_slowmo.strategies.lightning.lightning_patches import (
    USE_TESTED_VERSION,
    Patches,
    fork_in_notebooks,
    keep_strategy_in_advice,
    require_internals,
)
from lightning_slowmo.strategies.options import as_timeout
from lightning_slowmo.strategies.quantized_hooks import _hook_in, quantized_with, register_quantized_hook
from lightning_slowmo.strategies.trainer import return_report

PASSES_KEY = "quantized_passes"
"""The entry of Fabric's checkpoints with each model's number of backward passes. The Trainer has its global step."""

_NAMED_PASSES_KEY = "quantized_passes_by_name"
"""The same numbers under the models' keys in the state, for a script that sets up other models before it resumes."""


class _HookedDDP(StreamsCheckpoints):
    """What the strategies of the Trainer and of Fabric share. Each has its own DDPStrategy as a further base."""

    algorithm: Quantized
    _ddp_kwargs: dict[str, Any]
    _node: str | int | None = None

    def _configure(self, config: Quantized, node: str | int | None, options: dict[str, Any]) -> None:
        """Check the constructor's arguments, and convert a timeout in seconds among the options."""
        check_strategy_options(type(self), options)
        check_node(node)
        self.algorithm, self._node = config, node
        if isinstance(options.get("timeout"), int | float):
            options["timeout"] = as_timeout("timeout", options["timeout"])

    def _configure_launcher(self: Any) -> None:
        """Fork in a notebook."""
        fork_in_notebooks(self)
        super()._configure_launcher()  # type: ignore[misc]

    def setup_environment(self: Any) -> None:
        """Join the process group, with gloo on the interface that leads to the main node."""
        name_interface(getattr(self.cluster_environment, "main_address", None))
        super().setup_environment()  # type: ignore[misc]

    def _wrap_and_hook(
        self, wrap: Callable[[Module], DistributedDataParallel], model: Module, node_rank: int
    ) -> tuple[DistributedDataParallel, QuantizedHook]:
        """Wrap a model in DDP, with the bucket sizes that suit the hook unless the user has chosen one."""
        if any(p.is_mps for p in model.parameters()):
            raise ValueError("Strategies of several processes do not run on Apple's GPU (MPS): set accelerator='cpu'.")
        require_internals(self)
        sizes = bucket_options(model, self._ddp_kwargs)
        with Patches() as patches:  # the hook's registration compares the models, and copies only what differs
            patches.set(self, "_ddp_kwargs", self._ddp_kwargs | sizes | {"init_sync": False})
            ddp = wrap(model)
        if sizes:
            ddp.bucket_bytes_cap = DDP_BUCKET  # by which torch.compile cuts its graph, as it would under DDP
        node = node_rank if self._node is None else self._node
        hook = register_quantized_hook(ddp, node=node, **settings_of(self.algorithm))
        hook._use(self.algorithm)  # in which a saved None is not today's default
        return ddp, hook


class _QuantizedFit(EqualModels, LoadsFromFirstHost):
    """Seeds a hook's rounding from the Trainer's step, and reports and logs its bytes."""

    package: ClassVar[ModuleType]
    algorithm: Quantized
    log_syncs: bool
    _hook: TimedHook | None = None
    _saved_kinds: Mapping[str, bool] = {}  # the optimizers of the run that is about to resume
    _final_kinds: Mapping[str, bool] = {}  # those of the latest fit, for a checkpoint that follows it
    _report: SyncReport | None = None
    _earlier: SyncReport  # the report of this fit's earlier hooks
    _earlier_ddp_bytes: float  # what DDP would have sent in their place
    _first_ddp_bytes: float  # what it would send per pass, for the model as the current hook has found it

    @property
    def report(self) -> SyncReport | None:
        """The all-reduces, the bytes and the time of this worker in the latest fit; None before the first."""
        return self._report

    def _start_report(self, hook: TimedHook, link: str) -> None:
        """Count the bytes of a new hook. ``link`` is a clause that says where they are counted.

        If a fit wraps its model again, as it must after adding parameters, its report continues.
        """
        if self._hook and self._report:
            self._earlier_ddp_bytes += (self._report.count - self._earlier.count) * self._first_ddp_bytes
        else:
            self._report = self._logged = SyncReport(count=0)
            self._earlier_ddp_bytes = 0.0
        self._hook, self._link, self._earlier, self._first_ddp_bytes = hook, link, self._report, self._ddp_bytes()
        hook._time_split.logs &= self.log_syncs
        require_internals(self._trainer)

    def _ddp_bytes(self) -> float:
        """Return the bytes that an exact all-reduce sends over the same link."""
        raise NotImplementedError

    @property
    def _trainer(self) -> typed_bases.Trainer:
        return cast(typed_bases.Trainer, self.lightning_module.trainer)

    @property
    def _logging_step(self) -> int:
        """The step under which Lightning logs the metrics of this batch."""
        return self._trainer.fit_loop.epoch_loop._batches_that_stepped

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Save a checkpoint; unless it has only weights, with the settings of the all-reduce."""
        super().save_checkpoint(self._resumable(checkpoint), filepath, storage_options)

    def _resumable(self, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """Add the settings to a checkpoint with optimizers, and continue as its resume will. All ranks call this."""
        note_pause()
        if "optimizer_states" not in checkpoint:
            return checkpoint
        if self._hook:
            self._hook._restart()
        kinds = self._hook._optimizers.kinds if self._hook else self._final_kinds
        return checkpoint | {QUANTIZED_KEY: stored(self.algorithm), OPTIMIZERS_KEY: dict(kinds)}

    @override
    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read a checkpoint. A fit resumes with its settings, except those that the user has passed."""
        checkpoint = super().load_checkpoint(*args, **kwargs)
        self._resume_settings(checkpoint)
        return checkpoint

    def _resume_settings(self, checkpoint: dict[str, Any]) -> None:
        if self._trainer.state.fn == "fit":
            self.algorithm = resumed(self.algorithm, quantized_settings(checkpoint))
            self._saved_kinds = checkpoint.get(OPTIMIZERS_KEY, {})
            if self._hook:  # a sharded model is set up first
                self._hook._use(self.algorithm)

    @override
    def on_train_start(self) -> None:
        """Choose the precision for the optimizers."""
        super().on_train_start()
        if self._hook:
            self._hook._optimizers.resume(self._saved_kinds)
            self._hook._choose(self.optimizers)

    @override
    def on_validation_start(self) -> None:
        """Keep the validation out of the run's times."""
        super().on_validation_start()
        note_pause()

    @override
    def pre_backward(self, closure_loss: Tensor) -> None:
        """Seed the rounding from the global step, so that an exact resume needs nothing but DDP's checkpoint."""
        super().pre_backward(closure_loss)
        if self._hook:
            self._hook.passes = max(self._hook.passes, self._trainer.global_step * PASSES_PER_STEP)

    @override
    def post_backward(self, closure_loss: Tensor) -> None:
        """Add the pass's all-reduce to the report, if it had one, and log the report when it is due."""
        super().post_backward(closure_loss)
        if not (self._hook and self._report):
            return
        if self._earlier.bytes_sent + self._hook._volume.bytes_sent > self._report.bytes_sent:
            self._report = replace(self._earlier + self._hook._report, count=self._report.count + 1)
            step, every = self._logging_step, self._trainer.log_every_n_steps
            if every and (step + 1) % every == 0:
                self._log_volume(step)

    def _log_volume(self, step: int) -> None:
        """Log the bytes since the previous entry, and the number of all-reduces so far."""
        report = self._report
        if not (self.log_syncs and self._trainer.log_every_n_steps and report and report != self._logged):
            return
        metrics, self._logged = hook_metrics(report, self._logged), report
        for logger in self._trainer.loggers:
            logger.log_metrics(metrics=metrics, step=step)

    @override
    def on_train_end(self) -> None:
        """Log the remaining bytes, and a line with the volume of the fit."""
        super().on_train_end()
        if self._hook and self._report:
            self._hook._explain_time()
            self._report = replace(self._earlier + self._hook._report, count=self._report.count)
        self._log_volume(max(0, self._logging_step - 1))
        if self.log_syncs and self.is_global_zero and self._hook and self._report and self._report.count:
            bits = choose_precision(self.algorithm, is_elementwise(self._hook._optimizers.kinds)).bits
            of_ddp = self._earlier_ddp_bytes + (self._report.count - self._earlier.count) * self._ddp_bytes()
            volume = describe_volume(self._report.bytes_sent, of_ddp)
            logging.getLogger(self.package.__name__).info(
                f"{self._report.count} all-reduces in {bits} bits, {volume}; {self._link}"
            )

    @override
    def teardown(self) -> None:
        """Release the hook and its threads."""
        if self._hook:
            self._final_kinds = self._hook._optimizers.kinds
            self._hook._close()
        self._hook, self._saved_kinds = None, {}
        super().teardown()


class QuantizedMixin(_HookedDDP, _QuantizedFit, typed_bases.DDPStrategy):
    """DDP with an all-reduce of 2 to 8 bits, which overlaps with the backward pass; see :class:`Quantized`.

    On several nodes, the processes of each node first reduce exactly among themselves. Everything but the all-reduce is
    DDP's. So are the checkpoints, which also store the settings.

    Args:
        bits: the bits per element: 2, 4 or 8. With None, here and for ``error_feedback``, the optimizer decides, as
            :class:`Quantized` describes. In a resumed run, None is the saved value, also for ``seed``, but
            not for 2 bits.
        seed: the seed of the rounding.
        node: a name or number that the processes behind one slow link share: a site's, or the machine's if each GPU has
            a pod of its own. By default it is Lightning's node rank.
        log_syncs: whether to log the communication volume every ``log_every_n_steps`` steps, and a line after the fit.
        error_feedback: whether to use error feedback instead of stochastic rounding.
        options: arguments of DDPStrategy and of DistributedDataParallel. The buckets follow the model's size.

    Raises:
        ValueError: if an option is invalid, or is another communication hook.
        TypeError: if an option is unknown; the message suggests the closest one.

    Example::

        trainer = Trainer(strategy=QuantizedStrategy(bits=8, find_unused_parameters=True), devices=8, num_nodes=2)
    """

    def __init__(
        self,
        bits: int | None = None,
        seed: int | None = None,
        *,
        log_syncs: bool = True,
        node: str | int | None = None,
        error_feedback: bool | None = None,
        **options: Any,
    ) -> None:
        self._configure(quantized_with(bits, seed, error_feedback), node, options)
        super().__init__(**options)
        self.log_syncs = log_syncs

    @override
    def _configure_launcher(self) -> None:
        """Return the report from spawned and forked processes."""
        super()._configure_launcher()
        return_report(self.launcher)

    @override
    def setup(self, trainer: lightning.pytorch.Trainer) -> None:
        """Set up as DDP does.

        Raises:
            RuntimeError: if a fit's model has been wrapped without the hook.
        """
        with nullcontext() if trainer.state.fn == "fit" else sending_only_differences():
            super().setup(trainer)
        if trainer.state.fn == "fit" and self._hook is None and _hook_in(cast(Module, self.model)) is None:
            raise RuntimeError(
                "No gradient would be quantized, because the model was not wrapped by QuantizedStrategy._setup_model. "
                f"A subclass that wraps it must call register_quantized_hook. {USE_TESTED_VERSION}"
            )

    @override
    def setup_environment(self) -> None:
        """Join the process group."""
        super().setup_environment()
        self._require_hpc_file_on_all()

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Let Lightning's advice on unused parameters name this strategy."""
        super().on_exception(exception)
        keep_strategy_in_advice(exception, type(self).__name__)

    @override
    def _setup_model(self, model: Module) -> DistributedDataParallel:
        """Wrap the model in DDP, and register the hook, which Lightning would do only on a GPU."""
        ddp, hook = self._wrap_and_hook(super()._setup_model, model, self.node_rank)
        self._start_report(hook, _describe_link(hook._all_reduce.workers))
        return ddp

    @override
    def _ddp_bytes(self) -> float:
        return all_reduce_bytes(gradient_bytes(self._trainer.lightning_module), self.world_size)


class QuantizedStrategy(QuantizedMixin, strategies.DDPStrategy):  # noqa: D101
    __doc__ = QuantizedMixin.__doc__

    package: ClassVar = lightning.pytorch


class _SavedPasses(EqualModelsInALoop, lightning.fabric.strategies.Strategy):
    """Keeps the hooks of a Fabric strategy, and their settings and numbers of backward passes in its checkpoints."""

    algorithm: Quantized

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.hooks: list[Any] = []
        self._resumed_passes: list[int] = []
        self._saved_kinds: list[dict[str, bool]] = []

    @property
    def report(self) -> SyncReport:
        """The all-reduces, the bytes and the time of this worker, for all models."""
        return report_of(self.hooks)

    @override
    def finish(self) -> None:
        """Log where the time has gone."""
        for hook in self.hooks:
            hook._explain_time()

    def _add_hook(self, hook: TimedHook) -> None:
        self.hooks.append(hook)
        if self._resumed_passes:  # the checkpoint was loaded first
            hook.passes = self._resumed_passes.pop(0)
        if self._saved_kinds:
            hook._optimizers.resume(self._saved_kinds.pop(0))

    def _hook_of(self, model: Module) -> TimedHook | None:
        """Return the hook of a model in a state. Without one, only the order of the set-up identifies the model."""
        return None

    def _hooks_by_name(self, state: Any) -> dict[str, TimedHook]:
        entries = state if isinstance(state, dict) else {}
        hooks = {name: self._hook_of(entry) for name, entry in entries.items() if isinstance(entry, Module)}
        return {name: hook for name, hook in hooks.items() if hook is not None}

    @override
    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Save a state; if it has an optimizer, with the hooks' settings and numbers of backward passes."""
        note_pause()
        if any(isinstance(entry, Optimizer) for entry in state.values()):
            state = state | {PASSES_KEY: [hook.passes for hook in self.hooks], QUANTIZED_KEY: stored(self.algorithm)}
            state[OPTIMIZERS_KEY] = [dict(hook._optimizers.kinds) for hook in self.hooks]
            if named := self._hooks_by_name(state):
                state[_NAMED_PASSES_KEY] = {name: hook.passes for name, hook in named.items()}
            for hook in self.hooks:
                hook._restart()
        super().save_checkpoint(path, state, *args, **kwargs)

    @override
    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load a state, and the hooks' settings and numbers of backward passes if the checkpoint has them."""
        remainder = super().load_checkpoint(path, state, *args, **kwargs)
        entries = state.values() if isinstance(state, dict) else [state]
        if PASSES_KEY in remainder and any(entry is None or isinstance(entry, Optimizer) for entry in entries):
            self.algorithm = resumed(self.algorithm, quantized_settings(remainder))
            for hook in self.hooks:
                hook._use(self.algorithm)
                hook._restart()
            kinds = remainder.get(OPTIMIZERS_KEY, [])
            for hook, saved in zip(self.hooks, kinds, strict=False):
                hook._optimizers.resume(saved)
            self._saved_kinds = kinds[len(self.hooks) :]
        remainder.pop(QUANTIZED_KEY, None)
        remainder.pop(OPTIMIZERS_KEY, None)
        passes, named = remainder.pop(PASSES_KEY, []), remainder.pop(_NAMED_PASSES_KEY, {})
        for hook, count in zip(self.hooks, passes, strict=False):
            hook.passes = count
        for name, hook in self._hooks_by_name(state).items():
            hook.passes = named.get(name, hook.passes)
        self._resumed_passes = passes[len(self.hooks) :]
        return remainder


class QuantizedFabricStrategy(_HookedDDP, _SavedPasses, lightning.fabric.strategies.DDPStrategy):
    """Fabric's DDP with an all-reduce of 2 to 8 bits, as :class:`QuantizedStrategy` is for the Trainer.

    ``fabric.save`` adds the settings and each model's number of backward passes to a state with an optimizer, so that a
    resume rounds as the uninterrupted run does.

    Args:
        bits: the bits per element: 2, 4 or 8. With None, here and for ``error_feedback``, the optimizer decides, as
            :class:`Quantized` describes. In a resumed run, None is the saved value, also for ``seed``, but
            not for 2 bits.
        seed: the seed of the rounding.
        node: a name or number that the processes behind one slow link share: a site's, or the machine's if each GPU has
            a pod of its own. By default it is Lightning's node rank.
        error_feedback: whether to use error feedback instead of stochastic rounding.
        options: arguments of Fabric's DDPStrategy and of DistributedDataParallel.

    Attributes:
        hooks: the hook of each model, in the order in which they were set up.
    """

    hooks: list[QuantizedHook]

    def __init__(
        self,
        bits: int | None = None,
        seed: int | None = None,
        *,
        node: str | int | None = None,
        error_feedback: bool | None = None,
        **options: Any,
    ) -> None:
        self._configure(quantized_with(bits, seed, error_feedback), node, options)
        super().__init__(**options)

    @override
    def setup_module(self, module: Module) -> DistributedDataParallel:
        """Wrap a model in DDP, and register the hook."""
        ddp, hook = self._wrap_and_hook(super().setup_module, module, self.node_rank)
        self._add_hook(hook)
        return ddp

    @override
    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load a state from a checkpoint, which only the first host needs to have."""
        with located_by_fabric(self, path, state) as located:
            return super().load_checkpoint(located.received or located.path, state, *args, **kwargs)

    @override
    def _hook_of(self, model: Module) -> QuantizedHook | None:
        return _hook_in(model)
