"""Lets the recipes behave alike under Hydra 1.3 and 1.4. Importing this module applies the changes for 1.4.

Patches the pickling of Hydra's partial functions, which checkpoints hold, and its warning about a whitelist, since no
list can name all users' classes.
"""

import copyreg
import warnings
from functools import partial
from typing import Any

import hydra
from hydra.utils import instantiate
from omegaconf import OmegaConf

IS_1_3 = hydra.__version__.startswith("1.3.")

VERSION_BASE: dict[str, Any] = {"version_base": "1.3"} if IS_1_3 else {}
"""The argument of Hydra's entry points that 1.3 needs, and 1.4 warns of."""

REPLACE: dict[str, Any] = {} if IS_1_3 else {"replace": True}
"""The argument with which ``ConfigStore.store`` replaces a config without a warning."""

register_resolver: Any = OmegaConf.register_new_resolver if IS_1_3 else OmegaConf.register_resolver
"""OmegaConf's function for a new resolver, which the version for Hydra 1.4 has renamed."""


def _hide_whitelist_warnings() -> None:
    """Hide the warning for each target that the recipes build, and keep it for a project's own calls.

    No whitelist can name the classes of all users. Hydra's switch against the warning would also lift its blacklist.
    """
    warning = r"hydra\.utils\.instantiate\(\) resolved _target_='{}.*' with no\s_execution_whitelist_"
    warnings.filterwarnings("ignore", warning.format(""), module=r"(.*\.)?recipes\.")
    warnings.filterwarnings("ignore", warning.format(r"recipes\."))  # Hydra builds the sweeps' callback


def _pickle_partials() -> None:
    """Pickle the result of ``_partial_`` as a plain partial function, since ``save_hyperparameters()`` keeps it."""
    example = {"_target_": "fractions.Fraction", "_partial_": True}
    kind = type(instantiate(example, _execution_whitelist_=example["_target_"]))
    if kind is not partial:
        copyreg.pickle(kind, reduce_partial)


def reduce_partial(function: partial[Any]) -> Any:
    """Return the instructions that unpickle a subclass of ``partial`` as a plain one."""
    return partial, (function.func,), (function.func, function.args, function.keywords, None)


def plain(function: Any) -> Any:
    """Return the result of ``_partial_`` as a plain partial function, and anything else unchanged."""
    if isinstance(function, partial) and type(function).__module__.startswith("hydra."):
        return partial(function.func, *function.args, **function.keywords)
    return function


if not IS_1_3:
    _hide_whitelist_warnings()
    _pickle_partials()
