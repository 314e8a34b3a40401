"""Decides what is averaged: the parameters that any worker has trained since their last sync.

The evidence is a gradient or an optimizer's step, whatever ``requires_grad`` says at the moment of a sync. Syncs, the
averaged model and the end of training all ask :meth:`TrainedParameters.gather`.

* A runtime syncs a parameter from the first step at which it has a gradient. The parameter leaves once all workers have
  frozen it for good, as :mod:`~lightning_slowmo.engine.freezing` decides. A toggled one leaves only if it is frozen and
  none has trained it since its last sync. One that merely lacks gradients, as a rare expert does, keeps its place in
  the buckets and its slow state.
* Before any gradient, and for an optimizer that steps without gradients, all parameters count that are not frozen.
  The first step therefore starts all of these from worker 0's values.
* A parameter of the model that gets gradients, but that no runtime's optimizer steps, is *unowned*. It is averaged with
  the buffers if it differs.

Patches the model's other trainable parameters with a hook, until their first gradient or the end of training.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple
from weakref import finalize

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from lightning_slowmo.communication.buckets import is_local
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.freezing import Freezing
from lightning_slowmo.engine.ownership import Ownership
from lightning_slowmo.engine.tensors.master_copies import has_plain_values
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.tensor_names import by_name


class Evidence(NamedTuple):
    """What the workers know of the parameters. It is the same on all of them.

    Attributes:
        held: the parameters that all workers have added to an optimizer.
        trainable: those that require gradients on any worker.
        stepped: those that any worker has stepped since they joined the syncs.
        recent: those among them that any worker would keep syncing.
        overwritten: those that any worker has overwritten.
        unowned: the other parameters that have had a gradient on any worker.
        resting: the frozen parameters that any worker has kept out of syncs and outer steps since the last agreement.
        toggled: those that any worker has seen return from being frozen.
    """

    held: set[Tensor]
    trainable: set[Tensor]
    stepped: set[Tensor]
    recent: set[Tensor]
    overwritten: set[Tensor]
    unowned: set[Tensor]
    resting: set[Tensor]
    toggled: set[Tensor]

    @property
    def frozen_for_good(self) -> set[Tensor]:
        """The parameters that leave the syncs at once."""
        return self.resting - self.trainable - self.toggled

    def to_sync(self, runtime: Runtime) -> list[Tensor]:
        """Return the parameters that a runtime syncs from now on."""
        own = [p for p in runtime.own_parameters() if p in self.held]
        chosen = self.trainable if self.stepped.isdisjoint(own) else self.recent - self.frozen_for_good
        return [p for p in own if p in chosen]

    def trained_by(self, runtime: Runtime) -> set[Tensor]:
        """Return the parameters that a runtime's steps have changed on any worker."""
        stepped = self.stepped.intersection(runtime.own_parameters())
        return stepped if stepped or not runtime.steps else {*runtime.synced, *self.to_sync(runtime)}


class TrainedParameters:
    """Collects the evidence of one worker, and merges it with the others'.

    Attributes:
        release: removes the hooks for good.
    """

    def __init__(self, ownership: Ownership, workers: Workers, freezing: Freezing) -> None:
        self._ownership = ownership
        self._workers = workers
        self._freezing = freezing
        self._with_gradients = set[Tensor]()  # the unowned parameters that this worker knows of
        self._agreed = set[Tensor]()  # the unowned parameters that all workers know of
        self._hooks: dict[Tensor, RemovableHandle] = {}
        self.release = finalize(self, _remove, self._hooks, self._hooks)

    def others(self) -> dict[str, Tensor]:
        """Return the model's parameters that no runtime syncs or has stepped, not even through a copy, by name."""
        ownership = self._ownership
        owned = set(map(id, ownership.with_master_copies))
        for runtime in ownership.runtimes:
            owned.update(runtime.stepped, map(id, runtime.trained_parameters()), map(id, runtime._aliases))
        named = ((name, p) for name, p in ownership.module.named_parameters() if id(p) not in owned)
        return by_name((name, p) for name, p in named if not is_local(p) and has_plain_values(p))

    def unowned(self) -> dict[str, Tensor]:
        """Return those of :meth:`others` that have had a gradient."""
        return {name: p for name, p in self.others().items() if self._has_had_gradient(p)}

    def _has_had_gradient(self, p: Tensor) -> bool:
        return p in self._with_gradients or (p.requires_grad and p.grad is not None)

    def watch_others(self) -> dict[str, Tensor]:
        """Record which of :meth:`others` are :meth:`unowned`, and return them. Hook the rest for a first gradient."""
        others = self.others()
        unowned = {name: p for name, p in others.items() if self._has_had_gradient(p)}
        self._with_gradients.clear()  # the hooks add to this very set
        self._with_gradients.update(unowned.values())
        watched = set(others.values()) - self._with_gradients
        _remove(self._hooks, self._hooks.keys() - watched)
        for p in watched.difference(self._hooks):
            if p.requires_grad and p.is_leaf and self.release.alive:  # a loop may clear a gradient before its step
                self._hooks[p] = p.register_post_accumulate_grad_hook(self._with_gradients.add)
        return unowned

    def add(self, parameters: Iterable[Tensor]) -> None:
        """Record that parameters are trained although this worker has seen no gradient."""
        self._with_gradients.update(parameters)

    def has_changed(self, runtime: Runtime) -> bool:
        """Return whether this worker has evidence that a runtime's next sync must agree on."""
        restarts = runtime.steps_since_sync >= runtime.period or not runtime.communicates_every_step
        if restarts and (runtime.overwritten or runtime.externally_modified):
            return True
        if self._ownership.first_values or not self._with_gradients <= self._agreed:
            return True
        if self._freezing.resting_in(runtime):
            return True
        return {*map(id, runtime.stepped_parameters())} != {*map(id, runtime.synced)}

    def gather(self, runtimes: Sequence[Runtime]) -> Evidence:
        """Collective: return the evidence for the parameters of some runtimes, and for the unowned ones."""
        names = {p: name for name, p in self.watch_others().items()} | self._ownership.names()
        own = [(runtime, p) for runtime in runtimes for p in runtime.own_parameters()]
        local = Evidence(
            held={p for _, p in own},
            trainable={p for _, p in own if p.requires_grad},
            stepped={p for runtime, p in own if id(p) in runtime.stepped},
            recent={p for runtime in runtimes if runtime.stepped for p in runtime.stepped_parameters()},
            overwritten={p for r in runtimes for p in r.overwritten or (r.synced if r.externally_modified else ())},
            unowned=self._with_gradients,
            resting={p for runtime in runtimes for p in self._freezing.resting_in(runtime)},
            toggled=self._freezing.toggled,
        )
        rows = self._workers.gather_objects([{names[p] for p in each if p in names} for each in local])
        held, *others = zip(*rows, strict=True)
        named = by_name(self._ownership.module.named_parameters()) | {name: p for p, name in names.items()}
        merged = [set.intersection(*held), *(set.union(*column) for column in others)]
        return Evidence(*({named[name] for name in each if name in named} for each in merged))

    def adopt(self, evidence: Evidence) -> None:
        """Let this worker know the unowned and the frozen parameters of all workers."""
        self._freezing.agree(evidence.resting, evidence.frozen_for_good)
        self._agreed = evidence.unowned
        self.add(evidence.unowned)


def _remove(hooks: dict[Tensor, RemovableHandle], parameters: Iterable[Tensor]) -> None:
    for p in [*parameters]:
        hooks.pop(p).remove()
