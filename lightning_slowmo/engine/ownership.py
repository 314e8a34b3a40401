"""Decides which runtime a parameter belongs to, and for which runtimes a step counts.

* A parameter that optimizers hold is synced by one runtime, because two outer optimizers would overshoot. A step of any
  optimizer counts for every runtime with which it shares a parameter.
* A runtime *follows* the optimizer that has last stepped all of its parameters. It takes the parameter groups, the
  learning rates and the inner state from that one.
* A tensor stays *local* if a module's ignore list names it, or if it is a parameter outside the model. A master copy
  stands for the model's parameter, and is not outside.

Patches the local tensors with DDP's own marker ``_ddp_ignored``, until another engine finds them in its model.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_slowmo.algorithms.all_reduce import AveragedGradients, bind
from lightning_slowmo.algorithms.slowmo import SlowMoLoop
from lightning_slowmo.communication.buckets import is_local
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.sharding import shard_index
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.tensors.master_copies import master_copies
from lightning_slowmo.engine.tensors.state import parameter_names
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.model_tensors import ddp_ignored_tensors
from lightning_slowmo.runtime.optimizer_probes import has_sgd_momentum, runs_collectives
from lightning_slowmo.runtime.tensor_names import listed


@dataclass
class Phase:
    """The time for which a runtime has followed optimizers of one kind: that kind, and the step at which it began."""

    kind: str
    start: int


class Ownership:
    """Assigns the parameters to runtimes, and the optimizers' steps with them. Constructing it is a collective.

    Args:
        module: the model.
        optimizers: the optimizers that the loop has given.
        workers: the workers that train together.
        has_peers: whether other workers exist or may join. Without any, a local parameter needs no warning.

    Attributes:
        optimizers: the given optimizers, which checkpoints have.
        runtimes: one for each of them, once they are bound. The list is updated in place.
        with_master_copies: the model's parameters that are synced through a master copy.
        first_values: a checksum of each parameter outside the model, until the workers have compared them.
    """

    _algorithm: Algorithm
    _senders: Workers

    def __init__(self, module: Module, optimizers: Sequence[Optimizer], workers: Workers, has_peers: bool) -> None:
        self.module = module
        self.optimizers = [*optimizers]
        self.runtimes: list[Runtime] = []
        self.with_master_copies: set[Tensor] = set()
        self.first_values: dict[Tensor, str] = {}
        self._workers = workers
        self._phases: dict[int, Phase] = {}
        self._routes = WeakKeyDictionary[Optimizer, list[int]]()  # of the optimizers that are assigned
        self._concerns = WeakKeyDictionary[Optimizer, bool]()
        self._size = 0  # the number of parameters that the followed optimizers hold
        self._outside: set[Tensor] = set()
        self._to_warn_of: dict[Tensor, str] = {}  # those outside that start equal, with their names
        self._may_warn = has_peers and workers.rank == 0
        for p in module.parameters():
            vars(p).pop("_ddp_ignored", None)
        for tensor in ddp_ignored_tensors(module).values():
            _keep_local(tensor)
        for optimizer in optimizers:
            self._note_outside(optimizer)
        self.compare_outside()

    def bind(self, algorithm: Algorithm, workers: Workers) -> None:
        """Create a runtime for each optimizer. A parameter that several hold belongs to the first one's.

        Raises:
            ValueError: if the algorithm does not support the optimizers.
        """
        self._algorithm = algorithm
        self._senders = workers
        self._routes.clear()
        self.runtimes.clear()
        for optimizer in self.optimizers:
            taken = _held(optimizer) & set().union(*map(_owned, self.runtimes))
            self.runtimes.append(bind(algorithm, optimizer, workers, excluded=taken, module=self.module))
            self.runtimes[-1].given_optimizers = self.optimizers
            if taken:
                self._allow_sharing(self.runtimes[-1], taken)

    def names(self) -> dict[Tensor, str]:
        """Return the name of each parameter of the given optimizers, and of those that the runtimes follow."""
        later = [runtime.optimizer for runtime in self.runtimes if runtime.optimizer not in self.optimizers]
        names = parameter_names(self.module, self.optimizers)
        return parameter_names(self.module, [*self.optimizers, *later]) | names if later else names

    # Parameters outside the model -------------------------------------------------------------------------------------

    def local_outside(self) -> dict[str, Tensor]:
        """Return the parameters outside the model that stay local, by name."""
        return {name: p for p, name in self.names().items() if p in self._outside and is_local(p)}

    def compare_outside(self) -> None:
        """Collective: find the parameters outside the model that start equal, and so may be meant to be synced."""
        names = self.names() if self.first_values else {}
        own = {names[p]: (shard_index(p), values) for p, values in self.first_values.items() if p in names}
        self.first_values.clear()
        with self._workers.counted_as(0):
            rows = self._workers.gather_objects(own)
        equal = [name for name in own if all(name in row for row in rows) and _are_equal({row[name] for row in rows})]
        self._to_warn_of |= {p: name for p, name in names.items() if name in equal}

    def note_all_reduced(self, module: Module) -> None:
        """Note a module outside the model whose gradients DDP averages, so that no worker trains its own."""
        for p in module.parameters():
            self._to_warn_of.pop(p, None)

    def warn_of_outside(self) -> None:
        """Warn once of those parameters. That waits for a step, because their module may be set up until then."""
        if self._to_warn_of and self._may_warn:
            self._may_warn = False
            equal = [*self._to_warn_of.values()]
            rank_zero_warn(
                f"The parameters at {listed(equal)} (optimizer.group.position) are outside the model, so each worker "
                "trains its own, as under DDP. To have them synced, make them attributes of the model, or pass their "
                "module to local_steps as a further model."
            )

    def _note_outside(self, optimizer: Optimizer) -> None:
        """Keep an optimizer's new parameters outside the model local. Without a model, its parameters are the model."""
        inside = set(self.module.parameters())
        held = (p for group in optimizer.param_groups for p in group["params"])
        if inside and (new := [p for p in held if p not in inside and p not in self._outside]):
            self._outside.update(new)
            copied = master_copies(self.module, [*self.optimizers, optimizer])
            self.with_master_copies.update(copied)
            new = [*set(new).difference(copied.values())]
            for p, checksum in zip(new, checksums(new).tolist(), strict=True):
                _keep_local(p)
                self.first_values[p] = f"{p.shape} {checksum}"

    # Steps ------------------------------------------------------------------------------------------------------------

    def concerns(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer trains any parameter that is synced."""
        if optimizer not in self._concerns:
            synced = {id(p) for p in self.module.parameters() if not is_local(p)}
            synced.update(id(p) for runtime in self.runtimes for p in runtime.held_parameters() if not is_local(p))
            self._concerns[optimizer] = not synced.isdisjoint(_held(optimizer))
        return self._concerns[optimizer]

    def route(self, optimizer: Optimizer) -> list[int]:
        """Return the indices of the runtimes for which an optimizer's step counts. The first one prepares the step."""
        if route := self._routes.get(optimizer):
            return route
        held = _held(optimizer)
        own = [index for index, given in enumerate(self.optimizers) if given is optimizer]
        shared = [index for index, runtime in enumerate(self.runtimes) if not held.isdisjoint(_owned(runtime))]
        return [*dict.fromkeys(own + shared)] or [0]

    def assign(self, optimizer: Optimizer) -> Sequence[Tensor]:
        """Let the runtimes follow an optimizer that is about to step all of their parameters.

        An optimizer stays assigned until a runtime follows another one, or parameters are added.

        Returns:
            The model's parameters that it brings along, which no runtime had; none if it was assigned already.

        Raises:
            ValueError: if the algorithm does not support this optimizer.
        """
        if optimizer in self._routes:
            return []
        self._note_outside(optimizer)
        held = _held(optimizer)
        others = held.difference(map(id, self.with_master_copies), *map(_owned, self.runtimes))
        unowned = [p for p in self.module.parameters() if id(p) in others and not is_local(p)] if others else []
        route = self.route(optimizer)
        for index in route:
            runtime = self.runtimes[index]
            if runtime.optimizer is optimizer:
                continue
            if _can_follow(runtime, held):
                self._follow(index, optimizer)
            else:
                self._allow_sharing(runtime, held)
        self._routes[optimizer] = route
        return unowned

    def notice_added_parameters(self) -> None:
        """Notice parameters that were added to an optimizer, while they have their first values."""
        size = sum([len(group["params"]) for runtime in self.runtimes for group in runtime.optimizer.param_groups])
        if size != self._size:
            self._size = size
            self._routes.clear()
            for runtime in self.runtimes:
                self._note_outside(runtime.optimizer)

    def replace(self, index: int, optimizer: Optimizer) -> None:
        """Let an optimizer take the place of a given one, also in checkpoints."""
        if optimizer is not self.optimizers[index]:
            self._follow(index, optimizer)
            self.optimizers[index] = optimizer

    def replaced_by(self, optimizer: Optimizer) -> int | None:
        """Return the index of the given optimizer that has the same parameters as another, if there is one."""
        return next((index for index, given in enumerate(self.optimizers) if _held(given) == _held(optimizer)), None)

    def _follow(self, index: int, optimizer: Optimizer) -> None:
        runtime = self.runtimes[index]
        kind = _kind(optimizer)
        phase = self._phases.setdefault(index, Phase(_kind(runtime.optimizer), 0))
        if kind != phase.kind:
            # Slow momentum is in units of the learning rate. Optimizers that take turns share their mean rate.
            if isinstance(runtime, SlowMoLoop) and runtime.steps - phase.start >= runtime.period:
                runtime.mark_overwritten(runtime.synced)
            self._phases[index] = Phase(kind, runtime.steps)
        if kind != _kind(runtime.optimizer):
            require_local_steps(optimizer)
            fresh = bind(self._algorithm, optimizer, self._senders)
            for part, other in zip(runtime.all_parts(), fresh.all_parts(), strict=True):
                vars(part).update({name: getattr(other, name) for name in part._inner_settings})
        for part in runtime.all_parts():
            part._restore_rates()
        taken = set().union(*(_owned(other) for other in self.runtimes if other is not runtime))
        runtime.set_in_all_parts(optimizer=optimizer, excluded=_held(optimizer) & taken)
        self._routes.clear()

    def _allow_sharing(self, runtime: Runtime, shared: set[int]) -> None:
        """Raise ValueError unless a runtime's algorithm allows a second optimizer, for parameters of these ``id()``."""
        if runtime.in_lockstep and not isinstance(runtime, AveragedGradients):
            names = (name for name, p in self.module.named_parameters() if id(p) in shared)
            raise ValueError(
                f"{type(self._algorithm).__name__} computes each step for all workers at once, so each parameter needs "
                f"one optimizer from the start, which {next(names, 'one')} does not have. Use SlowMo or AllReduce."
            )

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the entries of a replica's state that say what has changed since the runtimes were bound."""
        positions = {id(optimizer): position for position, optimizer in enumerate(self.optimizers)}
        followed = [
            [index, positions.get(id(self.runtimes[index].optimizer), index), phase.kind, phase.start]
            for index, phase in self._phases.items()
        ]
        return {"followed": followed} if followed else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`. Call this before the runtimes load theirs."""
        for index, position, kind, start in state.get("followed", ()):
            if max(index, position) < len(self.optimizers):
                self._follow(index, self.optimizers[position])
                self._phases[index] = Phase(kind, start)


def require_local_steps(optimizer: Optimizer) -> None:
    """Raise ValueError if an optimizer's step needs the other processes."""
    if runs_collectives(optimizer):
        raise ValueError(
            f"{type(optimizer).__name__} steps for all processes at once, and needs DDP's gradients. Here each worker "
            "steps alone: use an optimizer for one device, such as torch.optim.Adam or torch.optim.Muon."
        )


def _keep_local(tensor: Any) -> None:
    tensor._ddp_ignored = True


def _are_equal(values: set[tuple[Any, str]]) -> bool:
    """Return whether the ranks that hold the same shard have the same values."""
    return len(values) == len({shard for shard, _ in values})


def _held(optimizer: Optimizer) -> set[int]:
    return {id(p) for group in optimizer.param_groups for p in group["params"]}


def _owned(runtime: Runtime) -> set[int]:
    return _held(runtime.optimizer).difference(runtime.excluded)


def _can_follow(runtime: Runtime, held: set[int]) -> bool:
    """Return whether an optimizer with these ``id()`` steps all that a runtime trains, and is no stranger to it."""
    owned = _owned(runtime)
    return held.issuperset(map(id, runtime.trained_parameters())) and (not owned or not held.isdisjoint(owned))


def _kind(optimizer: Optimizer) -> str:
    """Return what an algorithm's defaults depend on."""
    name = type(optimizer).__name__
    return f"{name} with momentum" if has_sgd_momentum(optimizer) else name
