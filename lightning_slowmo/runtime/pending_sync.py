"""The record of a sync whose outer step has not been applied yet."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any, NamedTuple

from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, precise
from lightning_slowmo.communication.layout import WHOLE, Slices


class InFlight(NamedTuple):
    """An overlapped all-reduce: its bucket, the local values that were sent, and a function that waits for the mean."""

    bucket: Bucket
    sent: Tensor
    result: Callable[[], Tensor]


@dataclass(frozen=True)
class PendingSync:
    """Everything that an outer step needs, as it was at the sync: layers may be frozen or unfrozen in between.

    Attributes:
        slices: the rows that were averaged, to which the outer step applies.
        in_flight: this process's all-reduces; none after a blocking sync, which has written the average.
        step: the optimizer step after which the sync took place.
        apply_at: the optimizer step after which the outer step is applied.
        restarted: further parameters, which the sync has averaged exactly and which take no outer step.
        overlapped: whether all-reduces are in flight, in this or another process of the node.
        plain: whether the average becomes the global parameters, without a step of the outer optimizer.
    """

    slices: Slices
    in_flight: tuple[InFlight, ...]
    step: int
    apply_at: int
    restarted: tuple[Tensor, ...] = ()
    overlapped: bool = False
    plain: bool = False
    _is_void: Callable[[], bool] | None = None  # waits for whether a diverged worker has taken part

    def located(self) -> PendingSync:
        """Return the record with buckets of the parameters' current memory: a hook may have assigned ``p.data``."""
        return replace(self, in_flight=tuple(each._replace(bucket=each.bucket.of()) for each in self.in_flight))

    def overlaps(self, other: Slices) -> bool:
        """Return whether some rows of ``other`` belong to this sync."""
        pairs = ((rows, other[p]) for p, rows in self.slices.items() if p in other)
        return any(a.stop is None or b.stop is None or (a.start < b.stop and b.start < a.stop) for a, b in pairs)

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Wait for the all-reduces, and return the record for a checkpoint."""
        return {
            "slices": {names[p]: _bounds(rows) for p, rows in self.slices.items() if p in names},
            "in_flight": [
                ([names[p] for p in b.parameters], b.group, sent, mean()) for b, sent, mean in self.in_flight
            ],
            # The buckets of a matrix that is cut have only some of its rows.
            "first_rows": [_bounds(b.slices.get(b.parameters[0], WHOLE)) for b, _, _ in self.in_flight],
            "step": self.step,
            "apply_at": self.apply_at,
            "overlapped": self.overlapped,
            "plain": self.plain,
        }

    @classmethod
    def from_state_dict(
        cls, saved: Mapping[str, Any], parameters: Mapping[str, Tensor], offload: bool = False
    ) -> PendingSync:
        """Restore the result of :meth:`state_dict`, given the parameters by name; ``offload`` keeps it on the CPU.

        Sent values that a checkpoint has left out are read from the parameters.
        """
        slices = {parameters[name]: slice(*rows) for name, rows in saved["slices"].items() if name in parameters}
        in_flight = []
        for (members, group, sent, mean), rows in zip_longest(saved["in_flight"], saved.get("first_rows", ())):
            first = {parameters[members[0]]: slice(*rows)} if rows else {}
            bucket = Bucket([parameters[name] for name in members], group, slices=slices | first)
            device = "cpu" if offload else bucket.tensors[0].device
            values = bucket.read() if sent is None else sent
            sent, mean = (x.to(device, precise(bucket.tensors[0].dtype), copy=True) for x in (values, mean))
            in_flight.append(InFlight(bucket, sent, mean.detach))
        overlapped, plain = saved.get("overlapped", bool(in_flight)), saved.get("plain", False)
        return cls(slices, tuple(in_flight), saved["step"], saved["apply_at"], overlapped=overlapped, plain=plain)


def _bounds(rows: slice) -> list[int | None]:
    return [rows.start, rows.stop]
