"""Runs the algorithms in the Trainer of Hugging Face's transformers.

Patches ``Trainer.train`` and its inner loop for good, since a callback gets no event before the model is wrapped in
DDP, none after an exception, and neither the Trainer nor the folder that it resumes. That has no effect on a Trainer
without the callback. During training it also patches these:

* ``average_tokens_across_devices`` and the handler of SIGTERM, since workers would wait at each step, and one would
  save alone;
* the methods that evaluate, save, log and send events, so that the order of the callbacks does not matter.

It removes Accelerate's mark from a model that was prepared for an evaluation, so that a later ``train()`` still wraps
the model in DDP.
"""

import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any, override

import torch.distributed as dist
import wrapt
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.distributed.tensor import DTensor

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from lightning_slowmo.engine.averaged_model import has_users_hook
from lightning_slowmo.engine.engine import SyncReport
from lightning_slowmo.engine.migrations.presets import OPTIMIZERS_KEY, QUANTIZED_KEY, quantized_settings
from lightning_slowmo.presets import configuration
from lightning_slowmo.quantized.all_reduce import PASSES_PER_STEP
from lightning_slowmo.quantized.fsdp_hook import check_allow_divergence
from lightning_slowmo.quantized.model_mesh import is_sharded
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.settings import resumed, stored
from lightning_slowmo.runtime.signatures import signature
from lightning_slowmo.strategies import hugging_face_checkpoints
from lightning_slowmo.strategies.adapters.ddp_within_workers import form_workers
from lightning_slowmo.strategies.adapters.ddp_wrappers import wrappers_in
from lightning_slowmo.strategies.adapters.equal_weights import sending_only_differences
from lightning_slowmo.strategies.adapters.quantized_loop import (
    HookedSteps,
    options_of_hook,
    runs_as_hook,
    take_arguments_and_node,
)
from lightning_slowmo.strategies.adapters.quantized_options import check_known
from lightning_slowmo.strategies.hugging_face_log import TrainerLog
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.plain_loop import LocalSteps

_READ_THE_MODEL = "_evaluate", "evaluation_loop", "_save_checkpoint"
"""The methods in which all ranks evaluate or save, whoever has asked for it."""

_running: list[tuple[Any, Any]] = []
"""The Trainers that are training, the innermost first, each with its ``resume_from_checkpoint``."""


class SlowMoCallback(LocalSteps):
    """The quantized all-reduce or local steps in the Trainer of transformers and its subclasses, such as trl's.

    Start the script with torchrun. Evaluation, checkpoints, ``on_epoch_end`` and the model after training use the
    averaged model, and ``resume_from_checkpoint`` resumes exactly from a folder of any name. The Trainer's logs of the
    training loss get the ``sync/`` metrics.

    With ``"quantized"``, the callback only gives the hook to the Trainer's model, which is wrapped in DDP or
    hybrid-sharded by FSDP2. Checkpoints only get a small file with the settings, and resume exactly from any folder.

    Args:
        algorithm: a configuration, or the name of a preset.
        options: the :class:`Options` of all loops, settings of the algorithm, such as ``sync_every=6``, and other
            arguments of :class:`~lightning_slowmo.Engine`.
            ``"quantized"`` takes ``bits``, ``seed``, ``error_feedback`` and ``node``, as
            :func:`~lightning_slowmo.register_quantized_hook`, ``log_syncs``, and for a sharded model
            ``allow_divergence``, as :func:`~lightning_slowmo.register_quantized_fsdp_hook`.

    Example::

        transformers.Trainer(model, arguments, train_dataset=data, callbacks=[SlowMoCallback(LocalSGD(sync_every=12))])
    """

    _hooked: HookedSteps | None = None  # takes the place of the engine under "quantized"
    _log: TrainerLog | None = None
    _node: Any = None
    _allow_divergence = False
    _has_saved = False  # whether the checkpoint that the next on_save reports has our files already
    _shows_epoch_end = False  # whether any rank has a callback of the user's there
    _is_exhausted = False  # whether this rank's epoch had no batch
    _agreed_save = ""  # the latest checkpoint that all ranks are known to write

    def __init__(self, algorithm: Algorithm | str = "slowmo", **options: Any) -> None:
        super().__init__()
        if isinstance(configuration(algorithm), Quantized):
            self._allow_divergence = options.pop("allow_divergence", False)
            check_allow_divergence(self._allow_divergence)
        self._arguments = dict(options)
        self.algorithm, self.options, self._node = take_arguments_and_node("SlowMoCallback", algorithm, options)
        self._of_engine = options
        self._patches = Patches()
        self._set_up = ExitStack()  # the patches that last only until the model has been wrapped and loaded
        self._collectives, self._blocking_steps, self._warned_of_blocking = 0, 0, False

    def __getattr__(self, name: str) -> Callable[..., None]:
        """Ignore all other events. transformers is not imported, so this class cannot inherit its defaults."""
        if name.startswith("on_"):
            return lambda *_, **__: None
        raise AttributeError(name)

    @property
    @override
    def report(self) -> SyncReport:
        """Totals of all syncs."""
        return self._hooked.report if self._hooked else super().report

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any, optimizer: Any, **more: Any) -> None:
        """Attach the algorithm, and restore its state when resuming.

        Raises:
            ValueError: with DeepSpeed or FSDP1, or with a sharded model that takes local steps or has no replicas.
            RuntimeError: if DDP's wrapper is needed, and no Trainer has sent the event.
        """
        _check_distribution(str(optimizer.accelerator_state.distributed_type.value), model, self.algorithm)
        self._set_up.close()
        self._remove_hooks()  # the Trainer may start again within train(), or a loop of the user's has failed
        trainer, folder = next((each for each in _running if each[0].state is state), (None, None))
        if trainer is None and (runs_as_hook(self.algorithm) or self.options.per_worker != 1):
            raise RuntimeError("SlowMoCallback was not called by a Trainer: use local_steps on your DDP model.")
        wrapped = trainer.model_wrapped if trainer else model
        file = hugging_face_checkpoints.file_to_resume(args, state, folder)
        saved = StreamingCheckpointIO().load_checkpoint(file) if state.global_step and Path(file).exists() else {}
        try:
            if runs_as_hook(self.algorithm):
                self._register_hook(self.algorithm, wrapped, optimizer, saved if state.global_step else None)
            else:
                if isinstance(self.algorithm, Quantized):
                    self.algorithm = resumed(self.algorithm, saved.get(QUANTIZED_KEY))
                self._start_local_steps(args, model, wrapped, optimizer, more.get("train_dataloader"))
                if state.global_step:
                    hugging_face_checkpoints.load(self.engine, saved, args, file, optimizer.optimizer)
        except BaseException:
            self._remove_hooks()
            raise
        self._log = TrainerLog(self._hooked or self.engine, model, state) if self.options.log_syncs else None
        if not self._log:
            (self._hooked or self.engine)._keep_times_quiet()
        if trainer:  # else a loop of the user's sends the events
            self._wrap(trainer, "_save_checkpoint", partial(self._with_our_files, trainer))
            if not self._hooked:
                self._show_average(trainer)
                for wrapper in wrappers_in([wrapped]):
                    self.disable_ddp_sync(wrapper)  # before its first forward pass broadcasts the buffers
            if self._log:
                self._wrap(trainer, "log", self._log.adding_metrics)

    def _register_hook(self, config: Quantized, wrapped: Any, optimizer: Any, saved: dict[str, Any] | None) -> None:
        name, kinds = "SlowMoCallback", None
        check_known(name, self._arguments, options_of_hook(name))  # the constructor may precede the process group
        if saved is not None:  # each machine may have its own folder, and that of rank 0 decides
            dist.broadcast_object_list(entries := [quantized_settings(saved), saved.get(OPTIMIZERS_KEY)])
            self.algorithm = config = resumed(config, entries[0])
            kinds = entries[1]
        self._hooked = HookedSteps([wrapped], config, self._node, self._allow_divergence, [optimizer], kinds)

    def _start_local_steps(self, args: Any, model: Any, wrapped: Any, optimizer: Any, loader: Any) -> None:
        self._patches.set(args, "average_tokens_across_devices", False)  # or workers would wait at every step
        per_worker, timeout = self.options.per_worker, self.options.timeout_or(args.ddp_timeout_delta)
        workers = form_workers([wrapped], per_worker, timeout, args.device, self._patches)
        if workers.size > 1 and type(loader).__name__ == "DataLoaderDispatcher":
            rank_zero_warn(
                "Rank 0 reads the stream for all workers and broadcasts each batch, so they wait for each other at "
                'every step. Set TrainingArguments(accelerator_config={"dispatch_batches": False}).'
            )
        options = {"broadcast_buffers": args.ddp_broadcast_buffers is not False} | self._of_engine
        self.attach([model], [optimizer.optimizer], self.algorithm, workers, **self.options.of_engine, **options)
        self._report_skips_to([optimizer])
        handler: Any = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)  # with enable_jit_checkpoint
        if hasattr(handler, "is_checkpoint_requested"):  # otherwise this rank would save and stop alone
            self._patches.set(handler, "_enable_checkpoint", lambda: self.engine.request("save", "stop"))

    def _show_average(self, trainer: Any) -> None:
        """Collective: load the averaged model wherever the Trainer or a callback takes the model out of the loop."""
        handler = trainer.callback_handler
        self._shows_epoch_end = has_users_hook(self.engine.workers, handler.callbacks, "on_epoch_end")
        for name in _READ_THE_MODEL:
            self._wrap(trainer, name, partial(_preceded_by, self.load_averaged_model))
        self._wrap(trainer, "_load_best_model", partial(_preceded_by, self._expose_final_average))
        self._wrap(handler, "call_event", lambda call_event: partial(self._around_callbacks, call_event))

    def _with_our_files(self, trainer: Any, method: Callable[..., None]) -> Callable[..., None]:
        """Wrap the Trainer's save, so that its folder has our files once it is whole, and before older ones go."""

        @wraps(method)
        def save(*args: Any, **kwargs: Any) -> None:
            if not hugging_face_checkpoints.is_resumable(trainer.args, trainer.state):
                method(*args, **kwargs)
                return
            rotating = nullcontext() if self._hooked else hugging_face_checkpoints.rotating(self.engine, trainer.args)
            with hugging_face_checkpoints.keeping_previous(trainer), rotating:
                self._write_files(trainer.args, trainer.state)
                method(*args, **kwargs)
            self._has_saved = True

        return save

    def _around_callbacks(self, call_event: Callable[..., Any], event: str, *args: Any, **more: Any) -> Any:
        """Send an event. Load the average before all callbacks, and read their requests after all of them."""
        arguments, state, *_ = args
        if event == "on_train_end":
            self._expose_final_average()
        elif event == "on_epoch_end" and self._shows_epoch_end:
            has_length = state.num_train_epochs < sys.maxsize  # streams may end after different steps
            if has_length or self.engine.workers.timed_barrier(f"epoch {state.global_step}", seconds=5):
                self.load_averaged_model()
        control = call_event(event, *args, **more)
        if event in ("on_step_end", "on_epoch_end", "on_evaluate"):
            getattr(self, event)(arguments, state, control)
        return control

    def _expose_final_average(self) -> None:
        """Collective: load the final average once, for the code that saves or replaces the final weights."""
        if self.engine.final_checksums is None:
            self.engine.expose_final_average()

    def _wrap(self, owner: Any, name: str, wrap: Callable[[Any], Callable[..., Any]]) -> None:
        """Wrap a method until the hooks are removed. If a user's code replaces or deletes the wrapper, that lasts."""
        patch, wrapper = Patches(), wrap(getattr(owner, name))
        patch.set(owner, name, wrapper)

        def unwrap() -> None:
            if vars(owner).get(name) is wrapper:
                patch.close()

        self._patches.callback(unwrap)

    def _remove_hooks(self) -> None:
        """Undo all changes to the Trainer and its model. The engine stays, so that :meth:`finish` still averages."""
        self._patches.close()
        self.detach()
        if self._hooked:
            self._hooked.close()

    def on_step_begin(self, args: Any = None, state: Any = None, *_: Any, **__: Any) -> None:
        """Restore the worker's local weights, even if the step begins by generating text without gradients."""
        if self._hooked:
            for hook in self._hooked.hooks:  # the step seeds the rounding, so an exact resume needs no file of ours
                hook.passes = state.global_step * PASSES_PER_STEP
            return
        self.engine.before_batch()
        if state is not None:
            self.engine._set_steps_left(state.max_steps - state.global_step)
        self._collectives = _count_collectives()

    def on_step_end(self, args: Any, state: Any, control: Any, ends_epoch: bool = False, **_: Any) -> None:
        """Stop and save only when all workers do, and load the averaged model if it is about to be read."""
        if self._hooked:
            if control.should_save or control.should_evaluate:  # an evaluation may lead to a checkpoint
                self._hooked.compare_replicas()
                self._hooked.load_averaged_model()
            return
        self.set_epoch(int(state.epoch or 0))  # over a stream, it is the new epoch's only after its first step
        if control.should_training_stop and state.global_step < state.max_steps and not self._is_exhausted:
            if not self.engine.stop:  # unless all ranks ask now, they stop at the next sync
                unanimous = self.engine.workers.timed_barrier(f"stop {state.global_step}", seconds=5)
                self.engine.request("stop", unanimous=unanimous)
            control.should_training_stop = False
        control.should_training_stop |= self.engine.has_agreed("stop")
        self._agree_on_save(args, state, control, ends_epoch)
        if control.should_training_stop:
            self._expose_final_average()
        if control.should_evaluate or control.should_save:
            self.load_averaged_model()

    def _agree_on_save(self, args: Any, state: Any, control: Any, ends_epoch: bool) -> None:
        """Postpone a checkpoint that a callback asks for on some ranks only, until all have received the request."""
        step, name = state.global_step, f"save {state.global_step} {ends_epoch}"
        by_step = args.save_strategy == "steps" and (step >= state.max_steps or step % (state.save_steps or 1) == 0)
        is_scheduled = args.save_strategy == "epoch" if ends_epoch else by_step
        if control.should_save and not (is_scheduled or self._agreed_save == name or self.engine.has_agreed("save")):
            self.engine.request("save", unanimous=self.engine.workers.timed_barrier(name, seconds=5))
            control.should_save = False
        if self.engine.has_agreed("save"):
            control.should_save, self._agreed_save = True, name
            self.engine.clear_request("save")

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Set the epoch, and remember the step count, to recognize an epoch without batches."""
        self.set_epoch(int(state.epoch or 0))
        self._epoch_start, self._is_exhausted, self._agreed_save = state.global_step, False, ""

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Act as after a step. An exhausted stream ends training at once: no sync would follow to agree on it."""
        self._is_exhausted = control.should_training_stop and state.global_step == self._epoch_start
        self.on_step_end(args, state, control, ends_epoch=True)

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Warn once if a whole period of steps has run collectives, which make workers wait for one another."""
        if self._hooked:
            return
        period = self.engine.runtimes[0].period
        self._blocking_steps = self._blocking_steps + 1 if _count_collectives() > self._collectives else 0
        if period > 1 and self._blocking_steps == max(period, 4) and not self._warned_of_blocking:
            self._warned_of_blocking = True
            rank_zero_warn(
                f"In {self._blocking_steps} steps in a row, workers waited for one another in a collective of the "
                "Trainer. If it only gathers metrics, as in trl's SFTTrainer and DPOTrainer, let both "
                "trainer.accelerator.gather and gather_for_metrics return their argument during training_step. "
                "If the loss needs it, as in GRPOTrainer, leave it and use SlowMoCallback('quantized')."
            )

    def on_prediction_step(self, *_: Any, model: Any = None, **__: Any) -> None:
        """Let a later ``train()`` wrap the model in DDP, which Accelerate omits once it has prepared an evaluation."""
        if model is not None and runs_as_hook(self.algorithm) and not is_sharded(model):
            vars(model).pop("_is_accelerate_prepared", None)

    def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Stop all workers if any of them is about to stop."""
        if self.engine and any(self.engine.workers.gather_objects(control.should_training_stop)):  # none before train()
            control.should_training_stop = True
            self.engine.request("stop", unanimous=True)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Add our files to a folder that a loop of the user's has written."""
        if not self._has_saved and hugging_face_checkpoints.is_resumable(args, state):
            self._write_files(args, state)
        self._has_saved = False

    def _write_files(self, args: Any, state: Any) -> None:
        """Collective: add the slow state and the per-worker state, or the hook's settings, to a checkpoint's folder."""
        if not self._hooked:
            hugging_face_checkpoints.save(self.engine, args, state)
            return
        for hook in self._hooked.hooks:
            hook._restart()
        if args.should_save:  # on each machine, with save_on_each_node
            file = hugging_face_checkpoints.main_file(args, state)
            saved = {QUANTIZED_KEY: stored(self.algorithm), OPTIMIZERS_KEY: self._hooked.hooks[0]._optimizers.kinds}
            StreamingCheckpointIO().save_checkpoint(saved, file)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Leave the averaged model on all workers, and log the bytes that they have sent."""
        if self._hooked:
            self._hooked.compare_replicas()
            self._hooked.explain_time()
            self._remove_hooks()
        else:
            self._patches.close()
            self.finish()
            self.engine.workers.close()
        if self._log:
            self._log.log_summary()


def _preceded_by(first: Callable[[], None], method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method, so that a function runs before it."""

    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        first()
        return method(*args, **kwargs)

    return wrapper


def _around_training(train: Callable[..., Any], trainer: Any, args: Any, kwargs: Any) -> Any:
    """Run a Trainer. With our callback, keep equal weights off the link, and remove the hooks after an exception."""
    callbacks = [each for each in trainer.callback_handler.callbacks if isinstance(each, SlowMoCallback)]
    given = signature(train).bind(*args, **kwargs).arguments | kwargs
    _running.insert(0, entry := (trainer, given.get("resume_from_checkpoint")))
    try:
        for callback in callbacks:
            callback._set_up.enter_context(sending_only_differences())
        return train(*args, **kwargs)
    except BaseException:
        for callback in callbacks:
            callback._remove_hooks()
        raise
    finally:
        _running.remove(entry)
        for callback in callbacks:
            callback._set_up.close()


@wrapt.when_imported("transformers.trainer")
def _patch_trainer(module: ModuleType) -> None:
    for name in ("train", "_inner_training_loop"):  # a subclass may replace either
        wrapt.wrap_function_wrapper(module, f"Trainer.{name}", _around_training)


def _check_distribution(kind: str, model: Any, algorithm: Algorithm) -> None:
    """Raise a ValueError unless an algorithm can train a model under this distributed type of Accelerate."""
    sharded = is_sharded(model)
    if kind == "FSDP" and not sharded:
        raise ValueError("SlowMoCallback does not support FSDP1: set fsdp_version to 2, and use 'quantized'.")
    if kind not in ("NO", "MULTI_CPU", "MULTI_GPU", "FSDP"):
        raise ValueError(f"SlowMoCallback needs a whole model in each process or FSDP2, so it does not support {kind}.")
    meshes = {p.device_mesh for p in model.parameters() if isinstance(p, DTensor)}
    if any(mesh.size() > 1 for mesh in meshes) and not runs_as_hook(algorithm):
        raise ValueError(
            "SlowMoCallback takes local steps only with a whole model in each process, but this one is sharded: use "
            "SlowMoCallback('quantized'), or Lightning's Trainer with strategy='lean_fsdp'."
        )


def _count_collectives() -> int:
    """Return the number of collectives so far on the default process group, which the engine does not use."""
    world: Any = dist.group.WORLD
    return (
        world._get_sequence_number_for_group()
        if hasattr(world, "_get_sequence_number_for_group") and world.size() > 1
        else 0
    )
