"""Arguments and settings of ``lean`` in 0.6, and in 0.4 and 0.5, where it was a configuration of IsoLoCo."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from operator import attrgetter
from typing import Any, Literal

from lightning_slowmo.algorithms.base import Algorithm
from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.iso_loco import IsoLoCo
from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.algorithms.schedules import shortest
from lightning_slowmo.compat.deprecated import accept, attribute, deprecated
from lightning_slowmo.compression import Uniform
from lightning_slowmo.engine.checkpoint import KEY

RENAMED = {"as_far": "match_row_norms", "sgd_share": "sgd_lr_scale"}


def rename_arguments(_: list[Any], kwargs: dict[str, Any]) -> None:
    """Replace the deprecated keyword arguments of Lean by their successors."""
    for old, new in RENAMED.items():
        if (value := kwargs.pop(old, None)) is not None:
            deprecated(f"Lean({old}=...)", f"Use {new}=.")
            kwargs[new] = value


accept(
    Lean,
    rename_arguments,
    as_far=(bool | None, None, None),
    sgd_share=(float | Literal["auto"] | None, None, None),
    divided=(bool | None, None, "Remove it: Lean always shards the orthogonalization."),
)
Lean.deprecated_arguments = (*RENAMED, "divided")  # type: ignore[attr-defined]
for old, new in RENAMED.items():
    attribute(Lean, old, attrgetter(new), new)


class LeanOf06(Lean):
    """Lean as in 0.6: fragments are whole tensors, sent at the interval of the shortest period, one at a time."""

    streamed = False


LeanOf06.__name__ = "Lean"  # the name that checkpoints store


def lean_of_0_6(lean: Lean) -> Lean:
    """Return the configuration that the same arguments gave in 0.6."""
    return LeanOf06(**{field.name: getattr(lean, field.name) for field in fields(Lean)}) if lean.streamed else lean


def lean_of_0_5(lean: Lean) -> Algorithm:
    """Return the configuration that the same arguments gave in 0.5.

    Without overlap, as with elastic workers, Lean itself continues from the state of 0.5.
    """
    if lean.overlap == 0 or lean.sync_every == "auto":
        return lean_of_0_6(lean)
    shared = {field.name: getattr(lean, field.name) for field in fields(DiLoCo)}
    shared["overlap"] = (
        lean.overlap if isinstance(lean.overlap, int) else min(2, shortest(lean.outer_loop().sync_every))
    )
    if isinstance(lean.compressor, Uniform):
        shared["compressor"] = replace(lean.compressor, fit_range=False)
    return IsoLoCo(**shared, as_far=lean.match_row_norms and bool(lean.compressor), sgd_share=lean.sgd_lr_scale)


def accept_iso_loco(engine: Any, checkpoint: Mapping[str, Any], _file: str, _rank: Any, io: Any, _: Any) -> Any:
    """Let Lean with a fixed schedule load a checkpoint that IsoLoCo has saved."""
    algorithm, shared = engine.algorithm, checkpoint.get(KEY, {})
    if isinstance(algorithm, Lean) and algorithm.sync_every != "auto" and shared.get("algorithm") == "IsoLoCo":
        checkpoint = {**checkpoint, KEY: shared | {"algorithm": "Lean"}}
    return checkpoint, io
