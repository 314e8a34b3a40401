"""Keeps credentials and values from the environment out of what ``save_hyperparameters()`` logs and saves.

Patches the strategy's ``save_checkpoint``, since a checkpoint of weights alone calls no callback, and the copy of the
hyperparameters that Lightning logs. The modules' own ``hparams`` keep the values.
"""

import pickle
from collections.abc import Callable, Mapping
from functools import partial
from io import BytesIO
from typing import Any

import lightning as L
from lightning_utilities.core.apply_func import apply_to_collection
from omegaconf import DictConfig, ListConfig, OmegaConf
from torch import Tensor

from recipes.configuration import credentials, environment
from recipes.storage.safe_loading import HYPERPARAMETERS


def conceal_hyperparameters(trainer: L.Trainer, *modules: Any) -> None:
    """Make a Trainer log and save its modules' arguments with masks for credentials, and expressions for variables."""
    if not environment.secrets() and not environment.typed:
        return
    strategy: Any = trainer.strategy
    strategy.save_checkpoint = partial(_save_concealed, strategy.save_checkpoint)
    for module in modules:
        logged = concealed(module.hparams_initial)  # a logger would resolve the expressions of a DictConfig
        module._hparams_initial = apply_to_collection(logged, (DictConfig, ListConfig), OmegaConf.to_container)


def concealed(value: Any, name: str = "") -> Any:
    """Return an argument without credentials and text from the environment. An object with some is only named."""
    secrets, plain = environment.secrets(), OmegaConf.to_container(value) if OmegaConf.is_config(value) else value
    is_typed = not environment.typed.isdisjoint(credentials.spelled_out(plain, name))
    if is_typed and isinstance(value, (str, int)):
        value = credentials.masked(value, (), name)
    if isinstance(value, str):
        return secrets.get(value) or environment.redacted(value)
    pickled = _WithoutTensors.dumps(value)
    held = [text for text in secrets if text.encode(errors="replace") in pickled]
    if not held and not is_typed:
        return value
    if OmegaConf.is_config(value):  # its pickle includes the whole configuration around it
        return OmegaConf.create(concealed(OmegaConf.to_container(value, resolve=True), name))
    if isinstance(value, Mapping):
        return {key: concealed(inner, str(key)) for key, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(concealed(inner, name) for inner in value)
    return f"<{type(value).__name__}>" if max(map(len, held)) >= environment.SHORTEST_SEARCHED else value


def _save_concealed(save: Callable[..., None], checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
    arguments = {key: concealed(checkpoint[key]) for key in HYPERPARAMETERS if key in checkpoint}
    save(checkpoint | arguments, *args, **kwargs)


class _WithoutTensors(pickle.Pickler):
    """Pickles what an object holds besides tensors, which would be copied from their device."""

    def persistent_id(self, obj: Any) -> str | None:
        return "tensor" if isinstance(obj, Tensor) else None

    @classmethod
    def dumps(cls, value: Any) -> bytes:
        file = BytesIO()
        try:
            cls(file).dump(value)
        except pickle.PicklingError, TypeError, AttributeError:  # a logger still writes its text
            return repr(value).encode(errors="replace")
        return file.getvalue()
