"""The two parts of every algorithm: a configuration that the user writes, and a runtime bound to one optimizer."""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from lightning_slowmo.checks import PAPER_SYMBOLS, argument_for, foreign_advice
from lightning_slowmo.communication.buckets import (
    Bucket,
    as_one_group,
    bucket_numel,
    buckets,
    local_tensor,
    pipeline,
    precise,
    shared_groups,
)
from lightning_slowmo.communication.kept_layouts import forget_layouts
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.optimizer_probes import proportional
from lightning_slowmo.runtime.schedules import Schedule, as_schedule
from lightning_slowmo.runtime.signatures import signature
lazy from lightning_slowmo.kernels.plain import Kernels
lazy from lightning_slowmo.runtime.all_reduce.owned_ranges import OwnedRanges

CHECKPOINT_KEYS = {
    "steps_since_sync": "pending",
    "outer_step_due": "owed",
    "fragment_index": "turn",
    "bucket_numel": "largest",
    "reported_changes": "findings",
}
"""Checkpoint keys of the counters that are not saved under their attribute's name."""

RECENT_STEPS = 16
"""If an algorithm syncs at every step, a frozen parameter stays in the syncs for this many steps after a gradient."""


class Algorithm(ABC):
    """The configuration of an algorithm: a frozen dataclass that validates its arguments on construction."""

    elementwise = False
    """Whether the algorithm treats each element independently, and so works on FSDP shards. Norms and top-k do not."""

    _works_on_shards = False  # whether it may treat each shard as a tensor of its own, although it is not elementwise
    _preset: str | None = None  # the name by which the user has asked for it
    _keywords: tuple[str, ...] = ()  # the settings that were passed beside that name
    _left_open: tuple[str, ...] = ()  # the settings whose None leaves the value to the run, and so to its checkpoint
    _kept_if_omitted: tuple[str, ...] = ()  # the settings for which a checkpoint's value wins over the default
    _omitted: tuple[str, ...] = ()  # those of them that the user has not passed
    _of_other_presets: tuple[tuple[str, Any], ...] = ()  # settings that have a preset's name of their own

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Name the right argument if a paper's symbol is given, as in ``SlowMo(tau=12)``, or another library's name."""
        for given, value in kwargs.items():
            translation = foreign_advice(given, value)
            if not translation and given not in PAPER_SYMBOLS:
                continue
            accepted = signature(cls.__init__).parameters
            if given in accepted or any(each.kind is each.VAR_KEYWORD for each in accepted.values()):
                continue
            if translation:
                raise TypeError(f"{cls.__name__} has no argument {given}. {translation}")
            if name := argument_for(given, accepted):
                raise TypeError(f"{cls.__name__} has no argument {given}: write {name}={value!r}.")
        made = super().__new__(cls)
        if cls._kept_if_omitted:
            passed = {*[*signature(cls.__init__).parameters][: 1 + len(args)], *kwargs}
            vars(made)["_omitted"] = tuple(name for name in cls._kept_if_omitted if name not in passed)
        return made

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the cost of one exchange: the number of sequential messages, and of payloads that a worker sends.

        The default is the cost of a ring all-reduce, or of a two-shot one for an algorithm with a ``compressor``.
        """
        return EXCHANGES["two-shot" if getattr(self, "compressor", None) else "all-reduce"](workers)

    @property
    def overlap_steps(self) -> float:
        """The number of training steps that overlap with one exchange."""
        return getattr(self, "overlap", 0)

    @abstractmethod
    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime of this algorithm for one optimizer.

        Args:
            optimizer: the inner optimizer.
            workers: the workers that train together.

        Raises:
            ValueError: if the algorithm does not support the optimizer or the number of workers.
        """


class Runtime(ABC):
    """The runtime of an algorithm: its state and its communication, bound to one inner optimizer.

    A custom algorithm usually overrides only :meth:`sync`, and :meth:`start` if it has state. For each batch the engine
    calls :meth:`apply_outer_step`, :meth:`after_backward`, :meth:`after_step`, and :meth:`sync` if one is :meth:`due`.
    Three flags determine what happens at validation, checkpoints and the end of training:

    ================================  ===========================  ========================  ====================
    algorithm                         ``communicates_every_step``  ``parameters_identical``  ``outer_step_due``
    ================================  ===========================  ========================  ====================
    AllReduce, APMSqueeze, sketches   always                       always                    never
    Gossip                            always                       never                     never
    NoLoCo, SQuARM, QPRSGD by gossip  never                        never                     never
    outer loops, such as SlowMo       as the base                  until the next step       until the next batch
    those with overlap or fragments   as the base                  never                     until it is applied
    ================================  ===========================  ========================  ====================

    Args:
        optimizer: the inner optimizer.
        workers: the workers that train together.
        sync_every: the number of optimizer steps between two syncs, or a schedule.

    Attributes:
        state: slow state per parameter, laid out like an optimizer's: a dictionary of tensors for each parameter.
        steps: the number of optimizer steps so far.
        steps_since_sync: the number of optimizer steps since the last sync.
        period: the length of the current period, in optimizer steps.
        syncs: the number of syncs so far.
        rates: the learning rate of each parameter group at the last sync; averaged over the workers, unless the
            algorithm gossips, is :attr:`communicates_every_step` or :attr:`uses_previous_control`.
        overwritten: the parameters that were overwritten outside the optimizer, until a sync has restarted them.
        externally_modified: whether the workers have agreed that this sync restarts :attr:`overwritten`.
        reported_changes: what the last control messages have reported, if the algorithm acts on them one sync late.
        epoch: the index of the current epoch.
        loss_scale: the factor by which a gradient scaler has multiplied the gradients.
        synced: the parameters that the workers have agreed to sync: see :mod:`~lightning_slowmo.engine.trained`.
        stepped: by ``id()`` of a parameter, the latest step at which it had a gradient. It has none once it has left
            the syncs.
    """

    replicated_keys: tuple[str, ...] = ()
    """Keys of :attr:`state` that are replicated on all workers. They are saved once, in the shared checkpoint."""

    offloadable_keys: tuple[str, ...] = ()
    """Keys of :attr:`state` that may be offloaded to the CPU."""

    counters: tuple[str, ...] = (
        "steps",
        "steps_since_sync",
        "syncs",
        "period",
        "rates",
        "externally_modified",
        "reported_changes",
    )
    """Attributes that are saved in checkpoints: plain numbers, or lists of them."""

    base: Runtime | None = None
    """The algorithm that runs between two syncs of this one, such as gossip under SlowMo."""

    communicates_every_step = False
    """Whether the algorithm communicates at every step."""

    parameters_identical = False
    """Whether all workers currently hold identical parameters."""

    passive = False
    """Whether the algorithm leaves the parameters to the inner optimizer, as ``lean`` does with a single worker."""

    needs_fixed_workers = False
    """Whether the algorithm depends on a fixed set of workers, as gossip with neighbours does."""

    needs_sync_all = False
    """Whether the sync that is due must be :meth:`sync_all`."""

    uses_previous_control = False
    """Whether syncs are so frequent that each acts on the control messages of the previous one, instead of waiting."""

    fragments = 1
    """The number of syncs after which every parameter has been sent once."""

    fragment_index = 0
    """The fragment that the next sync sends."""

    blocking_sync = True
    """Whether the parameters contain the result when :meth:`sync` returns; False if it is applied later."""

    outer_step_due = False
    """Whether a sync has taken place whose outer step has not been applied yet."""

    overlap = 0
    """The number of steps after a sync at which its result is applied."""

    skipped = 0
    """1 if an event trigger suppressed this worker's last message, else 0."""

    excluded: Collection[int] = ()
    """``id()`` of the optimizer's parameters that this runtime must not sync, as another runtime does."""

    order: Mapping[int, int] | None = None
    """The position of each parameter by ``id()``, where the optimizer's own order may differ between workers."""

    module: Module | None = None
    """The model, if the engine was given one."""

    given_optimizers: Sequence[Optimizer] = ()
    """All optimizers that the engine was given."""

    previous_phase: Any = None
    """The runtime that ran before this one, as with ``PostLocal``. Loading a checkpoint may return to it."""

    next_phase: Runtime | None = None
    """The runtime that takes over from this one."""

    started = False
    """Whether training has started or resumed."""

    sgd_share = 1.0
    """The learning-rate multiplier of local steps, if the inner optimizer's step is proportional to the gradient."""

    _inner_settings: tuple[str, ...] = ("sgd_share",)  # attributes that depend on the kind of inner optimizer
    _inner_keys: tuple[str, ...] = ()  # keys of ``state`` that replace the inner optimizer's state, and last as long
    _last_step: float = inf  # the value of ``steps`` at the end of the run, if the training loop knows it
    _aliases: Mapping[Tensor, Tensor] = {}  # parameters that are not synced, each with the one that has its memory
    _replaces_step = False  # whether a sync undoes the inner optimizer's step, and takes its own
    _offload = False  # whether offloadable state and the vectors in flight are kept in host memory
    _kernels: Kernels | None = None  # the implementation of a sync's arithmetic, if the algorithm has a choice
    _unscaled_rates: list[Any] | None = None  # the user's learning rates, during a step with sgd_share

    def __init__(self, optimizer: Optimizer, workers: Workers, sync_every: int | Schedule = 1) -> None:
        self.optimizer, self.workers, self.sync_every = optimizer, workers, sync_every
        self.state: dict[Tensor, dict[str, Any]] = defaultdict(dict)
        self.steps = self.steps_since_sync = self.syncs = self.epoch = 0
        self.period = as_schedule(sync_every).shortest
        self.rates = learning_rates(optimizer)
        self.externally_modified, self.loss_scale = False, 1.0
        self.synced: list[Tensor] = []
        self.overwritten, self.stepped = frozenset[Tensor](), dict[int, int]()
        self.reported_changes = ["parameters"]  # the first sync finds out which parameters are trained
        self._vector_members: dict[tuple[int, str], list[int]] = {}
        self._owned_ranges: dict[Hashable, OwnedRanges] = {}  # of a two-shot all-reduce's buckets

    @property
    def senders(self) -> Workers:
        """The collectives for the buckets of a sync; not :attr:`workers` if each process of a node has its own."""
        return self.workers

    def own_groups(self) -> list[list[Tensor]]:
        """Return the parameters that this runtime would sync if they were trained, by parameter group."""
        groups = shared_groups(self.optimizer, {*self.excluded, *map(id, self._aliases)})
        if order := self.order:
            return [sorted(group, key=lambda p: order.get(id(p), len(order))) for group in groups]
        return groups

    def own_parameters(self) -> list[Tensor]:
        """Return the parameters of :meth:`own_groups`."""
        return [p for group in self.own_groups() for p in group]

    def trained_groups(self) -> list[list[Tensor]]:
        """Return the parameters that this runtime syncs, by parameter group. Before training, all but the frozen."""
        if not (self.synced or self.started):
            return [[p for p in group if p.requires_grad] for group in self.own_groups()]
        synced = {*map(id, self.synced)}
        return [[p for p in group if id(p) in synced] for group in self.own_groups()]

    def trained_parameters(self) -> list[Tensor]:
        """Return the parameters that this runtime syncs."""
        return [p for group in self.trained_groups() for p in group]

    def held_parameters(self) -> list[Tensor]:
        """Return all parameters of the inner optimizer, trained or not."""
        return [p for group in self.optimizer.param_groups for p in group["params"]]

    def stepped_parameters(self) -> list[Tensor]:
        """Return the parameters that this worker would sync.

        These are the ones of :attr:`stepped`, except for frozen ones without a gradient since their last sync. If none
        has had a gradient, as with a zeroth-order optimizer, all count as stepped that are not frozen.
        """
        if not self.stepped:
            return [p for p in self.own_parameters() if p.requires_grad]
        synced, last_sync = {*map(id, self.synced)}, self.steps - self._recent_steps
        return [
            p
            for p in self.own_parameters()
            if id(p) in self.stepped and (p.requires_grad or self.stepped[id(p)] >= last_sync or id(p) not in synced)
        ]

    @property
    def _recent_steps(self) -> int:
        """The number of steps after a gradient for which a frozen parameter may stay in the syncs."""
        return max(self.period * self.fragments, self.steps_since_sync, RECENT_STEPS * self.communicates_every_step)

    def averaged_parameters(self) -> list[Tensor]:
        """Return the parameters that a sync has averaged after the last step."""
        return [] if self.steps_since_sync else self.trained_parameters()

    def rows_sent_next(self) -> list[Tensor]:
        """Return the values that a sync checks for NaN. Frequent syncs check only the fragment that they send."""
        return self.trained_parameters()

    def with_bases(self) -> list[Runtime]:
        """Return this runtime and the runtimes nested in it, outermost first."""
        return [self, *self.base.with_bases()] if self.base else [self]

    def all_parts(self) -> list[Runtime]:
        """Return the runtimes of all phases of this algorithm, each followed by those nested in it."""
        phases = (self.previous_phase, self, self.next_phase)
        return [part for phase in phases if phase for part in phase.with_bases()]

    def set_in_all_parts(self, **attributes: Any) -> None:
        """Set attributes that describe the training loop, such as ``optimizer`` or ``epoch``, in :meth:`all_parts`."""
        for part in self.all_parts():
            for name, value in attributes.items():
                setattr(part, name, value)

    @property
    def in_lockstep(self) -> bool:
        """Whether every step keeps the parameters identical on all workers, as with DDP."""
        return self.communicates_every_step and self.parameters_identical

    @property
    def _changes_weights(self) -> bool:
        """Whether the algorithm changes the parameters themselves, and does not merely exchange gradients."""
        return self.base is not None or not (self.in_lockstep or self.passive)

    @property
    def result_due(self) -> bool:
        """Whether :meth:`apply_outer_step` applies an outer step now."""
        return self.outer_step_due and self.steps_since_sync >= self.overlap

    @property
    def steps_left(self) -> float:
        """The optimizer steps until this worker's run ends; infinite unless a Trainer knows them."""
        return self._last_step - self.steps

    @property
    def first_step(self) -> int:
        """The step at which this runtime's phase starts."""
        return self.previous_phase.until if self.previous_phase else 0

    def active_phase(self) -> Runtime:
        """Return the runtime that is responsible for the current step: this one, or the runtime of another phase."""
        if self.steps >= self.first_step:
            return self
        self.restart()
        self.state.clear()
        self.started, self.previous_phase.steps, self.previous_phase.started = False, self.steps, True
        return self.previous_phase

    def phase_at(self, steps: int) -> Runtime:
        """Continue at a step of a checkpoint, and return the runtime that is responsible for it."""
        self.steps = steps
        return self.active_phase()

    def start(self) -> None:
        """Initialize missing slow state. The parameters are identical on all workers."""

    def apply_outer_step(self) -> None:
        """Apply the outer step if one is due. Called before the forward pass of each training batch."""

    def after_backward(self) -> None:
        """Exchange gradients, if the algorithm does. Called after gradient accumulation and before clipping."""

    def before_step(self) -> None:
        """Scale the learning rate of the next optimizer step by :attr:`sgd_share`."""
        self._note_gradients()
        if self.sgd_share != 1 and self._unscaled_rates is None and proportional(self.optimizer):
            self._unscaled_rates = [group["lr"] for group in self.optimizer.param_groups]
            for group in self.optimizer.param_groups:
                group["lr"] = group["lr"] * self.sgd_share

    def _before_update(self) -> None:
        """Read the parameters, if the algorithm needs them as they are right before the optimizer changes them."""

    def after_step(self) -> None:
        """Count an optimizer step."""
        self._note_gradients()  # of a closure; other optimizers may have cleared them by now
        self._restore_rates()
        if self.steps_since_sync == 0:  # also for a constant period: training may have resumed with another sync_every
            self.period = self.next_period()
        self.steps += 1
        self.steps_since_sync += 1

    def _restore_rates(self) -> None:
        if self._unscaled_rates is not None:
            for group, rate in zip(self.optimizer.param_groups, self._unscaled_rates, strict=False):
                group["lr"] = rate
            self._unscaled_rates = None

    def next_period(self) -> int:
        """Return the length of the period that starts with this step."""
        rate = max(learning_rates(self.optimizer), default=0.0)
        return as_schedule(self.sync_every).period(self.steps, rate, self.epoch)

    def _note_gradients(self) -> None:
        """Record the parameters that the optimizer steps: those with a gradient, whatever ``requires_grad`` says."""
        stepped, step = self.stepped, self.steps
        for group in self.optimizer.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    stepped[id(p)] = step
        for alias, base in self._aliases.items():
            if alias.grad is not None:
                stepped[id(base)] = step

    def merge_progress(self, steps: int, steps_since_sync: int, period: int) -> None:
        """Adopt the step counts on which the workers have agreed: some may have taken fewer steps."""
        self.steps, self.steps_since_sync, self.period = steps, steps_since_sync, period

    def expect_workers(self, count: int) -> None:
        """Adopt the number of elastic workers that take the next steps, which is the same on all of them."""

    def merge_stepped(self, parameters: Iterable[Tensor]) -> None:
        """Record parameters that another worker has stepped."""
        self.stepped = dict.fromkeys(map(id, parameters), -1) | self.stepped

    def mark_overwritten(self, parameters: Iterable[Tensor], agreed: bool = False) -> None:
        """Record overwritten parameters: those that this worker has found, or if ``agreed`` those of all workers."""
        found = frozenset(parameters).intersection(self.synced)
        for part in self.with_bases():
            part.overwritten = found if agreed else part.overwritten | found
            part.externally_modified |= agreed and bool(found)

    def set_synced(self, parameters: Sequence[Tensor]) -> None:
        """Adopt the parameters that the next syncs exchange. Those that leave lose their slow state."""
        left = set(self.synced).difference(parameters)
        for part in self.with_bases():
            part.synced = list(parameters)
            for p in left:
                part.state[p] = {key: value for key, value in part.state[p].items() if key in part._inner_keys}
                part.stepped.pop(id(p), None)

    def after_sync(self) -> None:
        """Start the next period, which a custom :meth:`sync` need not do, and forget the restarted overwrites."""
        if self.steps_since_sync >= self.period > 1 and self.due():
            self.steps_since_sync = 0
        for part in self.with_bases():
            if part.externally_modified and not part.steps_since_sync:
                part.overwritten, part.externally_modified = frozenset(), False

    def _send_early(self) -> None:
        """Collective: launch the next sync's messages, if they are known when this one has ended."""

    def local_rates(self) -> list[float]:
        """Return this worker's learning rates for the next sync; their average over the workers becomes ``rates``."""
        return learning_rates(self.optimizer)

    def due(self) -> bool:
        """Return whether the workers sync after this step."""
        return self.steps_since_sync >= self.period

    @abstractmethod
    def sync(self) -> None:
        """Collective: exchange parameters. The engine then starts the next period."""

    def sync_all(self) -> None:
        """Collective: average all parameters without compression, due or not, and start the next period."""
        self.mean()
        self.restart()

    def mean(self) -> None:
        """Collective: overwrite the parameters with their exact average over the workers."""
        average(self.workers, self.trained_groups())

    def load_eval_average(self) -> None:
        """Collective: overwrite the parameters with their average, approximated if that saves communication.

        This is the model for validation and checkpoints. Training then continues from the local parameters, so slow
        state must not change.
        """
        self.mean()

    def load_final_average(self) -> None:
        """Collective: overwrite the parameters with the average in which training ends."""
        self.mean()

    def average_as_base(self) -> None:
        """Collective: make the parameters identical on all workers, for the outer step of an enclosing loop."""
        if self.parameters_identical:
            self.sync()
        else:
            self.mean()

    def finish(self) -> None:
        """End training. The parameters contain the final average."""

    def _release(self) -> None:
        """Drop the views and buffers that are kept between syncs, and with them their hold on a device's memory."""
        forget_layouts()

    def gather_shards(self) -> None:
        """Collective in the node: gather a sharded state on rank 0, which can save it after the groups are closed."""

    def other_shards(self, wanted: bool) -> dict[Tensor, dict[str, Any]]:
        """Collective in the node: if ``wanted``, return the replicated state that its other processes keep."""
        return {}

    def restart(self) -> None:
        """Reset per-worker slow state and continue from the current parameters, which are identical on all workers."""
        for entries in self.state.values():
            for name in entries.keys() - set(self.replicated_keys):
                del entries[name]
        self.steps_since_sync = 0
        self.start()

    def launch_deferred(self) -> None:
        """Collective: launch the all-gather phases that this runtime has deferred."""
        self.workers.launch_deferred()

    def apply_now(self) -> None:
        """Wait for the all-reduces in flight, and apply their outer steps early."""

    def after_local_outer_step(self) -> None:
        """Continue after an enclosing loop has applied an outer step to this worker without averaging."""

    def metrics(self) -> dict[str, float]:
        """Return values that are logged with each sync, in addition to its report."""
        return {}

    def summary(self) -> str:
        """Return a line that is logged after ``fit``, or an empty string."""
        return ""

    def slow_state(self, p: Tensor, name: str, start: Callable[[Tensor], Tensor] = torch.clone) -> Tensor:
        """Return one slow-state tensor of a parameter, initialized with ``start(p)`` on first use."""
        if name not in self.state[p]:
            x = local_tensor(p)
            offloaded = self._offload and name in self.offloadable_keys
            self.state[p][name] = start(x).to("cpu" if offloaded else x.device).to(precise(p.dtype))
        elif precise(self.state[p][name].dtype) != precise(p.dtype):  # saved in another precision
            self.state[p][name] = self.state[p][name].to(precise(p.dtype))
        return self.state[p][name]

    def slow_bucket(self, bucket: Bucket, name: str, start: Callable[[Tensor], Tensor] = torch.clone) -> Bucket:
        """Return one slow-state tensor of each parameter in a bucket, as a bucket."""
        return bucket.of([self.slow_state(p, name, start) for p in bucket.parameters])

    def vector(self, bucket: Bucket, name: str, like: Tensor) -> Tensor:
        """Return a flat slow-state vector of a bucket, reset to zeros whenever its length or its parameters change."""
        entries, members = self.state[bucket.parameters[0]], [*map(id, bucket.parameters)]
        previous = self._vector_members.get((members[0], name), members)
        if name not in entries or entries[name].numel() != like.numel() or previous != members:
            entries[name] = torch.zeros_like(like)
        elif entries[name].dtype != like.dtype:  # saved in another precision
            entries[name] = entries[name].to(like.dtype)
        self._vector_members[members[0], name] = members
        return entries[name]

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the state for a checkpoint.

        Args:
            names: the name of each parameter.
            replicated: True for the state that is replicated on all workers, False for the per-worker state.
        """
        state = {
            names[p]: {name: value for name, value in entries.items() if (name in self.replicated_keys) == replicated}
            for p, entries in self.state.items()
            if p in names
        }
        counters = {CHECKPOINT_KEYS.get(name, name): getattr(self, name) for name in self.counters}
        sets = {"synced": {*map(id, self.synced)}, "overwritten": {*map(id, self.overwritten)}}
        listed = {key: [name for p, name in names.items() if id(p) in ids] for key, ids in sets.items()}
        stepped = {name: self.stepped[id(p)] for p, name in names.items() if id(p) in self.stepped}
        return {"counters": counters, "state": state, "stepped_at": stepped, **listed}

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`, ignoring parameters that no longer exist."""
        attributes = {key: name for name, key in CHECKPOINT_KEYS.items()}
        vars(self).update({attributes.get(key, key): value for key, value in saved["counters"].items()})
        by_name, keys = {name: p for p, name in names.items()}, ("synced", "overwritten")
        self.synced, overwritten = ([by_name[name] for name in saved.get(key, ()) if name in by_name] for key in keys)
        self.overwritten = frozenset(overwritten)
        self.stepped = {id(by_name[name]): at for name, at in saved.get("stepped_at", {}).items() if name in by_name}
        for p, name in names.items():
            for key, value in saved["state"].get(name, {}).items():
                offloaded = self._offload and key in self.offloadable_keys
                self.state[p][key] = tree_map_only(Tensor, partial(_to_device_of, p, offloaded), value)


def _to_device_of(p: Tensor, offloaded: bool, saved: Tensor) -> Tensor:
    """Copy saved state to the device of its parameter; scalars, such as Adam's step, stay on the CPU."""
    on_cpu = offloaded or (p.dim() and not saved.dim())
    return saved.to("cpu" if on_cpu else local_tensor(p).device, copy=True)


def average(workers: Workers, groups: Sequence[Sequence[Tensor]]) -> None:
    """Collective: overwrite tensors with their average over the workers, bucket by bucket."""
    pipeline(map(workers._average_bucket, buckets(as_one_group(groups), bucket_numel(groups))))


def learning_rates(optimizer: Optimizer) -> list[float]:
    """Return the learning rate of each parameter group; 1 for a group without one."""
    rates = (group.get("lr") for group in optimizer.param_groups)
    return [1.0 if rate is None else float(rate) for rate in rates]
