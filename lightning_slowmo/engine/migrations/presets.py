"""The settings of each preset by release, for checkpoints that store none.

These are data of past releases, and do not follow today's defaults. When an algorithm gets a new setting, enter here
the value with which it behaves as it did in 0.17.
"""

from collections.abc import Mapping
from typing import Any

from lightning_slowmo.presets import SIMULATED
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.settings import stored

Release = tuple[int, int]

QUANTIZED_KEY = "quantized_settings"
"""The entry of a checkpoint of DDP or FSDP2 with the settings of the quantized all-reduce."""

OPTIMIZERS_KEY = "quantized_optimizers"
"""The entry beside it with the kinds of optimizers for which the precision was chosen; in Fabric, for each model."""


def _of(kind: str, **values: Any) -> dict[str, Any]:
    return {"class": kind, **values}


_BLOCKING = {"overlap": 0, "fragments": 1}
_QSGD = _of("QSGD", bits=4, levels=None, bucket=512, norm="max", contractive=False)
_THREE_BITS = _of("Uniform", bits=3, bucket=512, fit_range=False)
_STAGES = _of("Stages", stages={0: 6, 400: 12, 1200: 24}, by="step")
_DILOCO = _of("DiLoCo", sync_every=500, outer_lr=0.7, outer_momentum=None, outer_optimizer=None, compressor=None)
_DILOCO |= {"error_feedback": None, **_BLOCKING}
_ISO_LOCO = _DILOCO | _of("IsoLoCo", sync_every=4, outer_lr=1.0, outer_momentum=0.0, compressor=_QSGD)
_ISO_LOCO |= {"divided": True, "as_far": True, "sgd_share": "auto"}
_LEAN = _of("Lean", sync_every=_STAGES, outer_lr=1.0, outer_momentum=0.0, outer_optimizer=None, overlap=None)
_LEAN |= {"compressor": _THREE_BITS | {"fit_range": True}, "fragments": None, "keep_local": "auto"}
_LEAN |= {"match_row_norms": True, "embedding_step": True, "sgd_lr_scale": "auto"}
_LEAN |= {"damp_momentum": None, "match_progress": True}
_SLOWMO = _of("SlowMo", base=None, sync_every=12, slow_momentum=None, slow_lr=1.0, inner_buffers="auto", average=True)
_SLOWMO |= {"compressor": None, "error_feedback": None, **_BLOCKING}
_SGP = _of("Gossip", topology="one_peer_exponential", push_sum=True, overlap=0, mixing="uniform")
_SGP |= {"order": "adapt_then_combine"}
_DPSGD = _SGP | {"topology": "ring", "push_sum": False, "order": "combine_while_adapt"}
_QPRSGD = _of("QPRSGD", sync_every=12, compressor=_QSGD, transport="ring", topology="ring", mixing="uniform")
_QPRSGD |= {"message": "difference", "error_feedback": False, "seed": 0}
_NO_TRIGGER = _of("Threshold", initial=0.0, growth=0.0, every=1, until=None)
_CHOCO = _of("SQuARM", topology="ring", sync_every=1, compressor=_of("SignTopK", fraction=1.0, k=None), seed=0)
_CHOCO |= {"consensus_step": None, "trigger": _NO_TRIGGER, "initial_estimate": "model", "mixing": "uniform"}
_TOP_64 = _of("ChunkedTopK", k=64, values=_of("Bins", bits=2, reach=6.0), chunk=4096)
_SPARSE = {"momentum": 0.9, "uncompressed_below": 4096, "seed": 0}

OF_0_17 = {
    "allreduce": _of("AllReduce", compressor=None, error_feedback=None),
    "local_sgd": _of("LocalSGD", sync_every=12, **_BLOCKING),
    "lean": _LEAN,
    "lean_auto": _LEAN | {"sync_every": "auto"},
    "slowmo": _SLOWMO,
    "bmuf": _of("BMUF", sync_every=50, block_momentum=None, block_lr=1.0, nesterov=False, warmup_steps=0)
    | {"inner_buffers": "auto", **_BLOCKING},
    "diloco": _DILOCO,
    "muloco": _DILOCO | {"sync_every": 30, "outer_momentum": 0.6},
    "iso_loco": _ISO_LOCO,
    "noloco": _of("NoLoCo", sync_every=50, outer_lr=0.7, outer_momentum=0.5, seed=0),
    "sparse_loco": _of("SparseLoCo", sync_every=30, outer_lr=1.0, error_decay=0.95, compressor=_TOP_64, seed=0)
    | {"divide_by": "workers"},
    "des_loc": _of("DESLOC", sync_every=64, first_every=None, second_every=None),
    "sgp": _SGP,
    "osgp": _SGP | {"overlap": 1},
    "dpsgd": _DPSGD,
    "slowmo_sgp": _SLOWMO | {"base": _SGP, "sync_every": 48},
    "slowmo_osgp": _SLOWMO | {"base": _SGP | {"overlap": 1}, "sync_every": 48},
    "slowmo_dpsgd": _SLOWMO | {"base": _DPSGD, "sync_every": 48},
    "qprsgd": _QPRSGD,
    "qprsgd_gossip": _QPRSGD | {"transport": "gossip"},
    "choco_sgd": _CHOCO,
    "sparq_sgd": _CHOCO | {"sync_every": 2, "trigger": _NO_TRIGGER | {"initial": 2.0, "growth": 1.0, "every": 100}},
    "squarm_sgd": _CHOCO | {"sync_every": 2, "trigger": _NO_TRIGGER | {"initial": 2.5, "growth": 1.5, "every": 100}},
    "apmsqueeze": _of("APMSqueeze", warmup_steps="auto", compressor=_of("Sign", scale="l2"), uncompressed_below=0)
    | {"seed": 0, "floor": 0.1},
    "sketched_sgd": _of("SketchedSGD", k=0.02, rows=5, columns=0.02, candidates=2, momentum_masking=True, **_SPARSE),
    "sensed_sgd": _of("SensedSGD", measurements=0.1, sparsity=0.02, iterations=3, block=4096, **_SPARSE),
    "quantized": _of("Quantized", bits=None, seed=0, error_feedback=None),  # it had 4 bits, which harm some optimizers
}
"""Every setting of every preset in the last release that stored none."""

_SPARSE_SIGNS: dict[str, Any] = {"compressor": _of("SignTopK", fraction=0.01, k=None)}
_SQUARM_DEFAULTS = _SPARSE_SIGNS | {"sync_every": 5, "trigger": _NO_TRIGGER}  # the constructor's, up to 0.20
_LEAN_OF_0_7 = {"keep_local": 0.5, "damp_momentum": True, "match_progress": False}
_ISO_LOCO_OF_0_4 = {"outer_lr": 1.4, "outer_momentum": 0.5, "divided": False, "as_far": False, "sgd_share": 1.0}

UP_TO: dict[Release, dict[str, dict[str, Any]]] = {
    (0, 11): {"choco_sgd": _SPARSE_SIGNS}
    | dict.fromkeys(("sparq_sgd", "squarm_sgd"), _SPARSE_SIGNS | {"sync_every": 5}),
    (0, 7): {"lean": _LEAN_OF_0_7, "lean_auto": _LEAN_OF_0_7},
    (0, 5): {
        "lean": _ISO_LOCO
        | {"sync_every": _STAGES, "compressor": _THREE_BITS, "overlap": 2, "fragments": None, "divided": False}
    },
    (0, 4): {"lean": _ISO_LOCO_OF_0_4 | {"overlap": 1, "fragments": 1}, "iso_loco": _ISO_LOCO_OF_0_4},
    (0, 2): {
        "diloco": {"outer_momentum": 0.9},
        **{name: {"slow_momentum": 0.5} for name in ("slowmo", "slowmo_sgp", "slowmo_osgp", "slowmo_dpsgd")},
    },
    (0, 1): {"apmsqueeze": {"floor": 0.0}},
}
"""What differed from the next entry up to a release, from the newest to the oldest. Another class replaces all."""


def preset_of(release: Release, name: str) -> dict[str, Any]:
    """Return the settings that a preset had in a release."""
    values = OF_0_17[name]
    for last, presets in UP_TO.items():
        if release <= last and name in presets:
            values = presets[name] if "class" in presets[name] else values | presets[name]
    return values


def settings_of(release: Release, given: Algorithm) -> dict[str, Any] | None:
    """Return what a release would have stored of the configuration that the user gives; None if that is not known.

    Of a configuration object, the settings that are a preset's today are taken to have been that preset's then.
    """
    if given._preset:
        known = given._preset in OF_0_17
        return {"preset": given._preset, "values": preset_of(release, given._preset)} if known else None
    alike = [name for name in OF_0_17 if type(SIMULATED[name]) is type(given)]
    if not alike:
        return None
    name = next((name for name in alike if SIMULATED[name] == given), alike[0])
    values, today = stored(given)["values"], stored(SIMULATED[name])["values"]
    then = {key: value for key, value in preset_of(release, name).items() if values.get(key) == today.get(key)}
    then |= {key: _SQUARM_DEFAULTS[key] for key in given._omitted}
    return {"preset": None, "values": values | then, "defaults_of": "{}.{}".format(*release)}


def quantized_settings(checkpoint: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the settings of the quantized all-reduce that a hook or an engine has saved; None if there are none."""
    shared = checkpoint.get("slowmo", {})
    of_engine = shared.get("state", {}).get("settings") if shared.get("algorithm") == "Quantized" else None
    return checkpoint.get(QUANTIZED_KEY, of_engine)
