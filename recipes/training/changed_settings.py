"""Makes the settings of a run take effect when it resumes from a checkpoint that was trained with others.

Lightning restores the optimizer's hyperparameters, the scheduler, and the state of callbacks over the configured ones.

Patches the rates of a ``LambdaLR``.

The optimizer's numbers, the schedule, the run's length, the algorithm and the seed apply from the first step. With
other workers, batch size or accumulation, the schedule and the epoch continue from the fraction that is done, and the
rate is not scaled with the batch. What saved state would replace is refused by name: another optimizer, the rate under
a scheduler other than ``LambdaLR``, or a callback's saved value.
"""

import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import lightning as L
from lightning_utilities.core.rank_zero import rank_zero_only
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

import lightning_slowmo
from recipes.configuration.settings import differing, with_seed
from recipes.storage import checkpoints, run_folder
from recipes.storage.migrations import history
from recipes.storage.migrations.history import KEY
from recipes.storage.record import Part, command_of
from recipes.training.hyperparameters import concealed

INITIALIZATION = ("model.network.zero_init_residual", "model.network.weights")
"""Settings that only choose the first weights."""

RATES = ("lr", "initial_lr")
"""The learning rate in a parameter group. Most schedulers keep its configured value under the second name."""


def peek(path: str | None, config: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a checkpoint without reading its tensors; None if it is no local file."""
    if not path or not os.path.exists(path):
        return None
    return checkpoints.load(Path(path), False, config.get("weights_only", True))


def trained_with(path: str | None, config: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the settings that a checkpoint was trained with; None if it is no local file.

    If they are unknown, the new run's stand in, with the optimizer's saved hyperparameters.

    Args:
        path: the checkpoint to resume from, if any.
        config: the resolved configuration of the run that resumes.
    """
    if not path or (checkpoint := peek(path, config)) is None:
        return None
    if saved := history.of_checkpoint(checkpoint, path, run_folder.config_beside(path)):
        return saved["settings"]
    guessed = with_seed(config)
    guessed |= {key: value for key, value in _optimizer_settings(checkpoint).items() if key in guessed}
    return history.with_earlier_defaults(guessed, checkpoint)


def _optimizer_settings(checkpoint: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of the first optimizer's hyperparameters that no scheduler can have changed."""
    if not checkpoint.get("optimizer_states"):
        return {}
    group = _hyperparameters(checkpoint["optimizer_states"][0]["param_groups"][0])
    only_rate_changes = all("lr_lambdas" in state for state in checkpoint["lr_schedulers"])
    found = {f"optimizer.{name}": value for name, value in group.items()} if only_rate_changes else {}
    return found | ({"optimizer.lr": group["initial_lr"]} if "initial_lr" in group else {})


class ApplyChangedSettings(L.Callback):
    """Applies changed hyperparameters after a checkpoint has been restored, and refuses the changes that it cannot.

    Args:
        config: the resolved configuration.
        had: the result of :func:`trained_with`.
        path: the checkpoint to resume from, if any. Its folder must still have the configuration that saved it.
        has_other_data: whether the checkpoint was trained on other data, once it has been loaded.

    Attributes:
        parts: the earlier parts of the run, once the checkpoint has been loaded.
    """

    def __init__(
        self,
        config: Mapping[str, Any],
        had: Mapping[str, Any] | None,
        path: str | None = None,
        has_other_data: Callable[[], bool] = bool,
    ) -> None:
        self._wanted, self._had, self._has_other_data = with_seed(config), had, has_other_data
        self._command, self._path, self._beside = command_of(config), path, run_folder.config_beside(path)
        self.parts: list[Part] = []
        self._changed: list[str] = []
        self._configured: list[list[dict[str, Any]]] = []
        self._configured_before: list[list[dict[str, Any]]] | None = None
        self._first_step: int | None = None

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Keep the optimizers' hyperparameters, which Lightning restores after this hook."""
        self._configured = [[_hyperparameters(group) for group in each.param_groups] for each in trainer.optimizers]

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the settings and the run's history."""
        checkpoint[KEY] = {"version": lightning_slowmo.__version__, "settings": self._wanted}
        checkpoint[KEY] |= {"param_groups": self._configured}
        checkpoint[KEY] |= {"command": self._command, "parts": [asdict(part) for part in self.parts]}

    def on_load_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Find the changed settings.

        Raises:
            ValueError: if the checkpoint's state would replace one of them.
        """
        if trainer.state.fn != "fit":
            return
        saved = history.of_checkpoint(checkpoint, self._path, self._beside)
        self._had, self._configured_before = saved.get("settings", self._had), saved.get("param_groups")
        self._changed = differing(self._had, self._wanted) if self._had else []
        self._first_step = checkpoint["global_step"]
        self.parts = [Part(**concealed(asdict(part))) for part in self._history(saved)]
        replaced = [key for key in self._changed if key in ("optimizer._target_", *INITIALIZATION)]
        replaced += [key for key in self._changed if key.rpartition(".")[2] in self._saved_state(key, checkpoint)]
        if replaced:
            raise self._refusal(replaced, "the checkpoint's state would replace it")

    def _history(self, saved: Mapping[str, Any]) -> list[Part]:
        """Return the checkpoint's earlier parts, and its own if that has other settings than this run."""
        if not saved:
            return [Part(self._first_step, checkpoint=self._path)]
        parts = [Part(**part) for part in saved["parts"]]
        if self._changed or self._has_other_data():
            own = {key: value for key, value in saved["settings"].items() if key != "seed"}
            parts.append(Part(self._first_step, own, saved["settings"]["seed"], **saved["command"]))
        return parts

    def _saved_state(self, key: str, checkpoint: Mapping[str, Any]) -> Collection[str]:
        """Return the names in the saved state of the callback or the data module that a setting belongs to."""
        owner = str(self._wanted.get(f"{key.rpartition('.')[0]}._target_")).rpartition(".")[2]
        if key.startswith("data."):
            return checkpoint.get(owner) or ()
        states = checkpoint.get("callbacks", {}).items() if key.startswith("callbacks.") else ()
        return [name for callback, state in states if callback.partition("{")[0] == owner for name in state]

    def on_train_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Apply the changed hyperparameters, and set the rate that the run's own schedule has at this step.

        Raises:
            ValueError: if the restored state of an optimizer or a scheduler does not fit a changed setting.
        """
        if self._first_step is None or not self._changed:
            return
        for index, optimizer in enumerate(trainer.optimizers):
            schedulers = [
                each.scheduler for each in trainer.lr_scheduler_configs if each.scheduler.optimizer is optimizer
            ]
            self._apply(optimizer, schedulers, self._changed_hyperparameters(index, optimizer))
        rank_zero_only(print)(f"Changed since the checkpoint: {self._described(self._changed)}.", flush=True)

    def _changed_hyperparameters(self, index: int, optimizer: Optimizer) -> list[dict[str, Any]]:
        """Return for each parameter group the hyperparameters that are configured differently than before."""
        if self._configured_before is not None:
            earlier = self._configured_before[index]
        else:  # of the restored values, only these are known not to be the work of a scheduler or a hook
            known = {"initial_lr", *(key.rpartition(".")[2] for key in self._changed)}
            restored = [_hyperparameters(group) for group in optimizer.param_groups]
            earlier = [{name: group[name] for name in known & group.keys()} for group in restored]
        pairs = zip(self._configured[index], earlier, strict=False)
        return [{name: value for name, value in now.items() if then.get(name, value) != value} for now, then in pairs]

    def _apply(self, optimizer: Optimizer, schedulers: list[Any], changes: list[dict[str, Any]]) -> None:
        """Write hyperparameters into an optimizer's groups, and bring its schedulers up to date."""
        changed = {name: value for group in changes for name, value in group.items()}
        if switches := [name for name, value in changed.items() if _is_switch(value) and name != "nesterov"]:
            raise self._refusal(self._causes(switches), "the optimizer's saved state depends on it")
        if not all(map(_is_function_of_step, schedulers)):
            replaced = [key for key in self._changed if key.startswith("schedule.")]
            replaced += self._causes(RATES) if changed.keys() & RATES else []
            if replaced:
                raise self._refusal(replaced, f"the saved state of {type(schedulers[0]).__name__} would replace it")
        for group, own in zip(optimizer.param_groups, changes, strict=False):
            group.update({name: tuple(value) if isinstance(value, list) else value for name, value in own.items()})
        for scheduler in schedulers:
            if _is_function_of_step(scheduler):
                _refresh(scheduler)

    def on_fit_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Check that changed settings of training have been trained with.

        Raises:
            ValueError: if the checkpoint was at the end of the run.
        """
        unused = [key for key in self._changed if key.startswith(("optimizer.", "schedule.", "strategy.algorithm."))]
        if unused and trainer.global_step == self._first_step:
            raise ValueError(
                f"{self._described(unused)} has had no effect, because the run ends at the checkpoint's step "
                f"{self._first_step}. Raise trainer.max_epochs or trainer.max_steps."
            )

    def _causes(self, hyperparameters: Collection[str]) -> list[str]:
        """Return the changed settings behind some hyperparameters: their namesakes, or else those of the module."""
        namesakes = [key for key in self._changed if key.rpartition(".")[2] in hyperparameters]
        return namesakes or [key for key in self._changed if key.startswith("model.")] or self._changed

    def _described(self, keys: Collection[str]) -> str:
        had = self._had or {}
        return ", ".join(f"{key}={self._wanted.get(key, 'null')} (was {had.get(key, 'null')})" for key in keys)

    def _refusal(self, keys: Collection[str], reason: str) -> ValueError:
        return ValueError(
            f"{self._described(keys)} cannot take effect with this ckpt_path, because {reason}. Keep the checkpoint's "
            "value, or start a new run without ckpt_path."
        )


def _hyperparameters(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter group's plain values. Of the two rates, it keeps ``initial_lr`` if there is one."""
    plain = (bool, int, float, str, type(None))
    found = {name: value for name, value in group.items() if type(value) in plain}
    found |= {"betas": [float(beta) for beta in group["betas"]]} if "betas" in group else {}
    if "initial_lr" in found:
        found.pop("lr", None)
    return found


def _is_switch(value: Any) -> bool:
    """Return whether a hyperparameter selects a variant of an optimizer, as ``amsgrad`` and ``fused`` do."""
    return value is None or isinstance(value, (bool, str))


def _is_function_of_step(scheduler: Any) -> bool:
    """Return whether a checkpoint restores only a scheduler's step. ``LambdaLR`` also saves a callable's attributes."""
    return isinstance(scheduler, LambdaLR) and not any(scheduler.state_dict()["lr_lambdas"])


def _refresh(scheduler: LambdaLR) -> None:
    """Set the rates of the current step anew, from each group's configured rate."""
    groups = scheduler.optimizer.param_groups
    scheduler.base_lrs = [group["initial_lr"] for group in groups]
    for group, scale in zip(groups, scheduler.lr_lambdas, strict=True):
        group["lr"] = group["initial_lr"] * scale(scheduler.last_epoch)
    scheduler._last_lr = [group["lr"] for group in groups]
