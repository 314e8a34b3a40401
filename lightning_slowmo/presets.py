"""The presets: the algorithm's configuration behind each name."""

from dataclasses import replace
from typing import Any

from lightning_slowmo.algorithms.all_reduce import AllReduce
from lightning_slowmo.algorithms.apmsqueeze import APMSqueeze
from lightning_slowmo.algorithms.bmuf import BMUF
from lightning_slowmo.algorithms.des_loc import DESLOC
from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.dq_sgd import DQSGD
from lightning_slowmo.algorithms.gossip import Gossip
from lightning_slowmo.algorithms.iso_loco import IsoLoCo
from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.algorithms.local_sgd import LocalSGD
from lightning_slowmo.algorithms.noloco import NoLoCo
from lightning_slowmo.algorithms.qprsgd import QPRSGD
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.algorithms.sensed_sgd import SensedSGD
from lightning_slowmo.algorithms.sketched_sgd import SketchedSGD
from lightning_slowmo.algorithms.slowmo import SlowMo
from lightning_slowmo.algorithms.sparse_loco import SparseLoCo
from lightning_slowmo.algorithms.squarm import SQuARM, Threshold
from lightning_slowmo.checks import nearest
from lightning_slowmo.compression import QSGD, SignTopK
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.settings import as_preset, overridden

_DPSGD = Gossip("ring", push_sum=False, order="combine_while_adapt")

_CHOCO = SQuARM(sync_every=1, compressor=SignTopK(1.0), trigger=Threshold())

PRESETS: dict[str, Algorithm] = {
    "allreduce": AllReduce(),
    "local_sgd": LocalSGD(),
    "lean": Lean(),
    "lean_auto": Lean(sync_every="auto"),
    "slowmo": SlowMo(),
    "bmuf": BMUF(),
    "diloco": DiLoCo(),
    "muloco": DiLoCo(sync_every=30, outer_lr=0.7, outer_momentum=0.6),
    "iso_loco": IsoLoCo(
        4, 1.0, 0.0, compressor=QSGD(4, norm="max", bucket=512), divided=True, as_far=True, sgd_share="auto"
    ),
    "noloco": NoLoCo(),
    "sparse_loco": SparseLoCo(),
    "des_loc": DESLOC(),
    "sgp": Gossip(),
    "osgp": Gossip(overlap=1),
    "dpsgd": _DPSGD,
    "slowmo_sgp": SlowMo(Gossip(), sync_every=48),
    "slowmo_osgp": SlowMo(Gossip(overlap=1), sync_every=48),
    "slowmo_dpsgd": SlowMo(_DPSGD, sync_every=48),
    "qprsgd": QPRSGD(),
    "qprsgd_gossip": QPRSGD(transport="gossip"),
    "choco_sgd": _CHOCO,
    "sparq_sgd": replace(_CHOCO, sync_every=2, trigger=Threshold(initial=2.0, growth=1.0, every=100)),
    "squarm_sgd": SQuARM(),
    "apmsqueeze": APMSqueeze(),
    "sketched_sgd": SketchedSGD(),
    "sensed_sgd": SensedSGD(),
    "dq_sgd": DQSGD(),
}
"""The algorithm configuration behind each name in ``Trainer(strategy="...")``."""

QUANTIZED: dict[str, dict[str, Any]] = {"quantized": {}, "quantized_2bit": {"bits": 2}}
"""The names of the quantized all-reduce. Each stands for ``quantized`` with some settings passed beside it."""

SIMULATED: dict[str, Algorithm] = PRESETS | {name: replace(Quantized(), **given) for name, given in QUANTIZED.items()}
"""The names that simulated workers take. ``quantized`` is no preset of the engine: processes run it within DDP."""

_MAIN = "quantized", "slowmo", "lean", "diloco", "local_sgd"
"""The names that a list shows first."""

SHARDED_PRESETS = "lean", "lean_auto", "slowmo", "local_sgd", "diloco"
"""The presets that are registered with the suffix ``_fsdp``."""


def configuration(algorithm: Algorithm | str) -> Algorithm:
    """Resolve a preset name to its configuration. Any other than those of :data:`PRESETS` is returned unchanged.

    Raises:
        ValueError: if the argument is neither a known name nor a configuration.
    """
    known = SIMULATED | PRESETS  # a user may have added a preset
    if isinstance(algorithm, Algorithm):
        return next((configuration(name) for name, preset in known.items() if preset is algorithm), algorithm)
    if isinstance(algorithm, type) and issubclass(algorithm, Algorithm):
        raise ValueError(f"algorithm must be a configuration, not a class: write {algorithm.__name__}().")
    name = algorithm.lower() if isinstance(algorithm, str) else algorithm  # Trainer ignores case, too
    if not isinstance(name, str) or name not in known:
        hint = f" Did you mean {nearest(name, known)!r}?" if nearest(name, known) else ""
        raise ValueError(
            f"Unknown algorithm {algorithm!r}.{hint} Give a configuration such as SlowMo(), or one of these names: "
            f"{', '.join(dict.fromkeys([*_MAIN, *known]))}."
        )
    if name in QUANTIZED:
        return overridden(as_preset(known["quantized"], "quantized"), QUANTIZED[name])
    return as_preset(known[name], name)
