"""The strategies' use of Lightning's private API: a table of all of it, and helpers that patch and read it.

Patches the epoch loop's counters during a requested save, which belongs to the previous batch, and the flags of
``toggle_optimizer()`` during a sync, which covers all optimizers.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from copy import deepcopy
from functools import reduce
from importlib import import_module
from typing import Any

from lightning.pytorch import Trainer
from torch.nn import Module

TESTED_VERSIONS = ("2.6.6",)
"""The releases of Lightning with which the tests have passed, oldest first."""

USE_TESTED_VERSION = f"Upgrade lightning-slowmo, or install Lightning {TESTED_VERSIONS[-1]}, with which it is tested."

LIGHTNING_INTERNALS = {
    "Trainer": (
        # Attribute path, purpose, and the consequence if it is missing. These are patched during a fit:
        ("fit_loop.run", "averages the models after the loop", "workers end with different models"),
        ("fit_loop.setup_data", "equalizes the numbers of batches", "uneven loaders deadlock"),
        ("fit_loop.on_save_checkpoint", "adds each rank's loader state", "padded loaders resume at rank 0's position"),
        ("fit_loop.on_load_checkpoint", "reads each rank's loader state", "padded loaders resume at rank 0's position"),
        ("fit_loop.epoch_loop.run", "publishes the end of a stream", "uneven streams deadlock"),
        ("fit_loop.on_advance_end", "aligns should_stop after an epoch", "one rank may stop alone"),
        ("fit_loop.epoch_loop.on_advance_end", "aligns should_stop after a batch", "one rank may stop alone"),
        ("fit_loop.epoch_loop._broadcast_sigterm_tensor", "is disabled", "a renamed one would block each batch"),
        ("fit_loop.epoch_loop._should_check_val_fx", "aligns timed validations", "their steps differ by rank"),
        ("_signal_connector._sigterm_notifier_fn", "stops all workers together", "a rank with SIGTERM may exit alone"),
        ("_signal_connector._slurm_sigusr_handler_fn", "saves on all workers", "a save on SIGUSR1 may hang"),
        ("lightning_module._call_batch_hook", "runs for each simulated worker", "hooks get all batches"),
        ("fit_loop.epoch_loop.automatic_optimization.run", "steps with each simulated worker", "one of them steps"),
        ("fit_loop.epoch_loop.manual_optimization.run", "steps with each simulated worker", "one of them steps"),
        ("lightning_module._current_fx_name", "is kept for each simulated worker", "self.log fails after a sync"),
        ("_logger_connector.should_reset_tensors", "keeps all simulated workers' values", "epoch metrics lose some"),
        ("strategy._lightning_optimizers", "counts each simulated worker's manual steps", "their global_step lags"),
        ("precision_plugin._after_closure", "checks the weights right before a step", "no worker steps"),
        ("precision_plugin.clip_grad_by_norm", "clips shards of several meshes", "torch refuses to clip them"),
        ("_checkpoint_connector._restore_modules_and_callbacks", "gets weights_only", "no sharded strategy starts"),
        ("_checkpoint_connector.resume_start", "loads rank 0's checkpoint", "a resume needs a shared disk"),
        # These are only read.
        ("fit_loop.epoch_loop._should_check_val_epoch", "finds epochs with validations", "timed ones may hang"),
        ("_val_check_time_interval", "detects time-based validation", "timed validations may hang"),
        ("lightning_module._trainer", "finds the Trainer, if there is one", "no strategy starts"),
        ("lightning_module._param_requires_grad_state", "records toggle_optimizer()'s flags", "no worker steps"),
        ("fit_loop._combined_loader", "detects a reloaded dataloader", "no strategy starts"),
        ("fit_loop._should_reload_train_dl", "detects a reloaded dataloader", "no strategy starts"),
        ("fit_loop._data_fetcher", "gets the padded loader", "no strategy starts"),
        ("fit_loop._should_accumulate", "detects gradient accumulation", "no worker steps"),
        ("fit_loop.epoch_loop._batches_that_stepped", "numbers metrics as Lightning does", "syncs are not logged"),
        ("_signal_connector.received_sigterm", "stops all workers on SIGTERM", "a rank may exit alone"),
        ("_logger_connector._first_loop_iter", "detects metrics logged in a step", "sync_dist always waits"),
    ),
    "Strategy": (("_checkpoint_io", "makes the streaming plugin the default", "no strategy starts"),),
    "DDPStrategy": (
        ("_ddp_kwargs", "gives DDP the processes of a node", "DDP averages over all nodes"),
        ("_setup_model", "wraps the model in DDP inside nodes", "processes_per_worker does not start"),
        ("_ddp_comm_state", "registers the user's hook inside nodes", "processes_per_worker does not start"),
        ("_ddp_comm_hook", "registers the user's hook inside nodes", "processes_per_worker does not start"),
        ("_ddp_comm_wrapper", "registers the user's hook inside nodes", "processes_per_worker does not start"),
        ("_layer_sync", "keeps SyncBatchNorm inside nodes", "workers wait for one another in each layer"),
        ("_model", "gets the attributes of DDP's wrapper", "trainer.model has no module and no_sync()"),
        ("_timeout", "limits how long start-up waits", "no strategy starts"),
        ("_start_method", "forks in a notebook", "no strategy starts"),
        ("_configure_launcher", "lets spawned processes send a report back", "strategy.report is None"),
    ),
    "ModelCheckpoint": (
        ("_every_n_train_steps", "detects checkpoints by step", "one rank's skipped step may hang them"),
        ("_should_skip_saving_checkpoint", "detects that one is due", "one rank's skipped step may hang them"),
        ("_should_save_on_train_epoch_end", "detects checkpoints by epoch", "their names may differ by rank"),
        ("_defer_save_until_validation", "defers a save on all ranks", "one rank's skipped step may hang them"),
        ("_train_time_interval", "detects timed checkpoints", "workers wait at each batch"),
        ("_last_time_checked", "finds when a timed checkpoint is due", "none may be saved"),
    ),
    "WeightAveraging": (("_average_model", "is averaged with the model", "each worker keeps its own"),),
    "StochasticWeightAveraging": (("_average_model", "is averaged with the model", "each worker keeps its own"),),
    "AsyncCheckpointIO": (
        ("_executor", "orders removals after pending writes", "files are removed while workers write"),
        ("_error", "tells whether a write in the background has failed", "no checkpoint is saved"),
        ("_ensure_setup", "starts the thread that writes per-worker files", "no checkpoint is saved"),
        ("_base_checkpoint_io_configured", "detects that it needs the default plugin", "no checkpoint is saved"),
    ),
    "LightningOptimizer": (
        ("_on_before_step", "is kept for each simulated worker", "their global_step lags"),
        ("_on_after_step", "is kept for each simulated worker", "their global_step lags"),
    ),
    "ModelParallelStrategy": (
        ("_setup_distributed", "joins the process group", "slowmo_fsdp does not start"),
        ("_device_mesh", "has the processes of one worker", "models are sharded over all workers"),
    ),
    "Fabric's DDPStrategy": (
        ("_ddp_kwargs", "gives DDP the processes of a node", "DDP averages over all nodes"),
        ("_timeout", "limits how long workers wait", "SlowMoFabricStrategy does not start"),
        ("_set_world_ranks", "sets the ranks for the roll call", "SlowMoFabricStrategy does not start"),
        ("_checkpoint_io", "makes the streaming plugin the default", "no checkpoint is saved"),
    ),
    "Fabric's ModelParallelStrategy": (
        ("_setup_distributed", "joins the process group", "quantized_fsdp does not start"),
        ("_device_mesh", "has the processes of one worker", "models are sharded over all workers"),
        ("_backward_sync_control", "skips only the all-reduce", "no_backward_sync() keeps whole gradients"),
    ),
}
"""The private attributes of Lightning that the strategies patch or read, by the object at which each path starts."""


def missing(kind: str, owner: Any) -> list[tuple[str, str, str]]:
    """Return the rows of :data:`LIGHTNING_INTERNALS` that the installed Lightning lacks.

    Args:
        kind: a key of the table.
        owner: an object of that kind, such as a Trainer that is connected to a module.
    """
    return [row for row in LIGHTNING_INTERNALS[kind] if not _has(owner, row[0])]


def _has(owner: Any, where: str) -> bool:
    *path, name = where.split(".")
    return hasattr(reduce(lambda holder, step: getattr(holder, step, None), path, owner), name)


def require_internals(*owners: Any) -> None:
    """Check that Lightning's objects, such as a Trainer and its callbacks, have the private attributes in use.

    Raises:
        RuntimeError: with all missing attributes, and the versions of Lightning that have them.
    """
    for owner in owners:
        for cls in type(owner).__mro__:
            package = cls.__module__.partition(".")[0]
            kind = f"Fabric's {cls.__name__}" if ".fabric." in cls.__module__ else cls.__name__
            is_listed = package in ("lightning", "pytorch_lightning") and kind in LIGHTNING_INTERNALS
            if is_listed and (rows := missing(kind, owner)):
                absent = ", ".join(f"{kind}.{where} (without it, {without})" for where, _, without in rows)
                raise RuntimeError(
                    f"{package} {import_module(package).__version__} has no {absent}. lightning-slowmo is tested with "
                    f"{', '.join(TESTED_VERSIONS)}: upgrade it, or run `pip install {package}=={TESTED_VERSIONS[-1]}`."
                )


def keep_strategy_in_advice(exception: BaseException, strategy: str) -> None:
    """Rewrite Lightning's advice on unused parameters, which would replace the strategy of this name by plain DDP."""
    message = exception.args[0] if exception.args else None
    if isinstance(message, str) and "strategy='ddp_find_unused_parameters_true'" in message:
        exception.args = (
            "The LightningModule has parameters that did not contribute to the loss of training_step. If that is "
            "intended, append '_find_unused_parameters_true' to the strategy's name, or use "
            f"{strategy}(find_unused_parameters=True).",
        )


def is_in_step(trainer: Trainer) -> bool:
    """Return whether a batch is being processed, and not the end of an epoch."""
    return trainer._logger_connector._first_loop_iter is not None


def time_is_up(callback: Any) -> bool:
    """Return whether a Timer has run out, or the interval of a ModelCheckpoint with ``train_time_interval``."""
    if hasattr(callback, "time_remaining"):
        remaining = callback.time_remaining()
        return remaining is not None and remaining <= 0
    since = getattr(callback, "_last_time_checked", None)
    return since is not None and time.monotonic() - since >= callback._train_time_interval.total_seconds()


def stand_in(module: Module) -> Any:
    """Return a proxy for ``trainer.model`` that adds the ``module`` and ``no_sync()`` of DDP's wrapper to a module.

    The module itself cannot have them: code that unwraps a model would follow ``module`` forever.
    """
    added, special = {"module": module, "no_sync": nullcontext}, "call repr dir setattr delattr hash"
    members: dict[str, Any] = {f"__{name}__": staticmethod(getattr(module, f"__{name}__")) for name in special.split()}
    members["__getattribute__"] = lambda _, name: getattr(module, name, *([added[name]] if name in added else []))
    members["__eq__"] = lambda self, other: other is module or other is self
    proxy_class = type("StandIn", (), members)
    return proxy_class()


class Patches(ExitStack[None]):
    """Changes to Lightning's objects that last until this stack is closed, as at the end of a fit."""

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Set an attribute until the end of the fit, when the original is restored."""
        before = vars(owner).get(name, self)
        object.__setattr__(owner, name, value)
        if isinstance(owner, Module) and name != "__getstate__":  # pickles and copies get the original
            state, original = owner.__getstate__, {name: before, "__getstate__": self}
            self.set(owner, "__getstate__", lambda: {k: v for k, v in (state() | original).items() if v is not self})

        @self.callback
        def undo() -> None:
            object.__delattr__(owner, name)
            if before is not self:
                object.__setattr__(owner, name, before)

    def shadow(self, owner: object, name: str, value: Any) -> None:
        """Override an attribute of one object until the end of the fit, without storing anything in that object.

        Its class's attribute lookup is wrapped instead. So no copy, pickle or state dict of a user's object contains
        the value, however the object makes them.
        """
        cls: Any = type(owner)
        look_up, own_look_up = cls.__getattribute__, vars(cls).get("__getattribute__")

        def get_attribute(instance: object, wanted: str) -> Any:
            return value if instance is owner and wanted == name else look_up(instance, wanted)

        cls.__getattribute__ = get_attribute
        if own_look_up:
            self.callback(setattr, cls, "__getattribute__", own_look_up)
        else:
            self.callback(delattr, cls, "__getattribute__")


@contextmanager
def at_end_of_previous_batch(trainer: Trainer) -> Iterator[None]:
    """Set Lightning's counters back from ``on_train_batch_start`` to the last ``on_train_batch_end``.

    A resume would otherwise count the batch that has only begun, and log and validate at shifted steps.
    """
    loop, patches = trainer.fit_loop.epoch_loop, Patches()
    patches.set(loop, "batch_progress", rewound := deepcopy(loop.batch_progress))
    rewound.is_last_batch = False
    for counts in (rewound.total, rewound.current):
        counts.ready -= 1
        counts.completed -= 1
    if not trainer.fit_loop._should_accumulate():
        patches.set(loop, "_batches_that_stepped", loop._batches_that_stepped - 1)
    with patches:
        yield


@contextmanager
def before_batch_is_completed(trainer: Trainer) -> Iterator[None]:
    """Set Lightning's count of batches back from ``on_advance_end`` to ``on_train_batch_end``, for a save."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    for counts in (progress.total, progress.current):
        counts.completed -= 1
    try:
        yield
    finally:
        progress.increment_completed()


@contextmanager
def untoggled(module: Any) -> Iterator[None]:
    """Temporarily undo ``toggle_optimizer()``, which freezes the parameters of the other optimizers."""
    original = module._param_requires_grad_state
    toggled = {p: p.requires_grad for p in original}
    for p, flag in original.items():
        p.requires_grad = flag
    yield
    for p, flag in toggled.items():
        p.requires_grad = flag


def fork_in_notebooks(strategy: Any) -> None:
    """Switch a strategy to the fork start method in interactive sessions, which have no script to rerun."""
    if strategy._start_method == "popen" and hasattr(sys, "ps1"):
        strategy._start_method = "fork"
