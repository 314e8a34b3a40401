"""Workers that come and go: each sync is made by those who are here.

A small server, the *rendezvous*, knows who is connected. Start it on a machine that stays: ``slowmo-rendezvous 29400``.

A worker that needs a sync tells the rendezvous, which calls the others; each comes after its present step. When all are
there, the rendezvous answers with the members of this sync. They exchange their parameters, and each reports whether it
has got everything. Only if all have, they use it; otherwise those who are left begin this sync anew. So a worker is at
the last common point or at the new one, never between.

A worker that is at no common point, or at an earlier one, is beside the training. It finds out whether it can connect
to the others, and loads the state of the last sync from one of them, while they train.
"""

from __future__ import annotations

import logging
import re
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import is_dataclass, replace
from itertools import zip_longest
from math import inf
from secrets import token_hex
from statistics import fmean
from typing import TYPE_CHECKING, Any, NoReturn
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from lightning_slowmo.algorithms.base import Algorithm, learning_rates
from lightning_slowmo.algorithms.outer_loop import OuterLoop
from lightning_slowmo.communication.buckets import Bucket, buckets, local_tensor, norms
from lightning_slowmo.communication.compressed_all_reduce import ERRORS, CompressedMean, global_parameters
from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.elastic.client import OtherVersion, RendezvousClient, WrongSecret
from lightning_slowmo.elastic.exchange import Exchange, Members, keep_errors, own_address
from lightning_slowmo.elastic.progress import ElasticSampler, Schedules, decorrelate_seeds
from lightning_slowmo.elastic.rendezvous import main  # noqa: F401  (programs find it here)
from lightning_slowmo.elastic.state import pack, take_over, unpack
from lightning_slowmo.elastic.state_transfer import StateServer, load, unreached
from lightning_slowmo.engine.averaged_model import AveragedModel, checksums
from lightning_slowmo.engine.engine import EQUAL_BATCHES, Engine, SyncReport
from lightning_slowmo.engine.report import relative_drift, sample
from lightning_slowmo.engine.state import averaged_tensors, outer_step, shared_tensors, shift_weight_copies

if TYPE_CHECKING:
    from lightning_slowmo.elastic.configuration import Elastic

log = logging.getLogger("lightning.pytorch")

Means = Sequence[tuple[Bucket, Tensor]]

LONGEST_PAUSE = 300.0
"""Seconds after which a worker that cannot take part tries again at the latest."""

ENDED = "The training of this worker has ended, or did before the worker could take part. Start it again for a new one."
OTHER = "Another training has begun at this rendezvous under the same name. Start this worker again to take part in it."


class ElasticEngine(Engine):
    """An engine whose syncs are made by those who are here; see :class:`~lightning_slowmo.Engine`.

    Raises:
        ValueError: if the algorithm needs fixed workers.
    """

    workers: Elastic
    module: Module
    averaged_model: LatestMean

    def __init__(
        self, algorithm: Algorithm, optimizers: Sequence[Optimizer], workers: Elastic, module: Module, **options: Any
    ) -> None:
        if getattr(algorithm, "overlap", 0) and is_dataclass(algorithm):  # each mean is there when its sync ends
            parts = getattr(algorithm, "fragments", 1) or 1  # None leaves their number to us
            algorithm = replace(algorithm, overlap=0, fragments=parts)  # type: ignore[type-var]
        if getattr(algorithm, "sgd_share", 1.0) == "auto":  # which goes by the number of workers
            algorithm = replace(algorithm, sgd_share=0.5)  # type: ignore[type-var]
        super().__init__(algorithm, optimizers, workers, module, **options)
        runtime: Any = self.runtimes[0]
        runtime.blocking_sync |= getattr(algorithm, "as_far", False)  # the outer step that all take is in the mean
        plain = type(runtime) is OuterLoop and runtime.fragments == 1 and runtime.inner_buffers != "average"
        compressed = isinstance(getattr(runtime, "average", None), CompressedMean)
        special = plain and (
            runtime.base or runtime.alone or not runtime.blocking_sync or bool(runtime.average) != compressed
        )
        if not plain or special or len(optimizers) > 1 or getattr(algorithm, "block_momentum", 0) is None:
            raise ValueError(
                "Workers that come and go need one optimizer, and LocalSGD, SlowMo, DiLoCo, IsoLoCo, or BMUF with a "
                "number as block_momentum, without fragments, PostLocal, divided=True and inner_buffers='average', got "
                f"{algorithm!r}."
            )
        self.runtime: OuterLoop = runtime
        self.averaged_model = LatestMean(module, workers, self.runtimes)
        self.part = dist.get_rank() if workers.node else 0  # this process in its worker, for which the first speaks
        self.name = workers.gather_objects(token_hex())[0]  # of this worker
        decorrelate_seeds(self.name)
        self.gradient, self.compared = 0.0, False  # norm of the first one since the last sync; whether others' is alike
        self.training = ""  # its identity, drawn at its first sync
        self.point = self.parent = ""  # the last sync of which this worker has the state, and the one before
        runtime.steps = self.age = workers.steps  # of the training: now, and at the last sync
        self.made = 0  # steps of this worker, and of the one whose state it has taken over
        self.schedules = Schedules(runtime, workers)
        self.door: RendezvousClient | None = None
        self.host: Any = None  # where others find this worker
        self.ports: list[int] = []  # of the hosts of its processes
        self.exchange = Exchange(self.part, workers.timeout)
        self.names: list[str] = []  # of those in the last sync
        self.owners: list[str] = []  # of the chunks of the last compressed mean, by rank
        self.donor = False  # whether others load its state from this worker
        self.loaded = {"seconds": 0.0, "bytes": 0}  # when this worker did so
        self.pause = 1.0  # seconds until it tries again, if it cannot take part
        self.all_ended, self.next_try, self.stepped, self.came = False, 0.0, 0.0, time.monotonic()
        log.info("Waiting for the next sync. A new training needs min_workers=%d.", workers.min_workers)

    def _weigh(self, weight: float) -> None:
        if weight != 1:
            raise ValueError(f"Workers that come and go count by their steps, so leave out weight={weight}.")

    # Training ---------------------------------------------------------------------------------------------------------

    def before_batch(self) -> None:
        """Make the outer step that is due; before the first batch, wait for the others."""
        while not self.point:
            self._sync_with_others()
            self.stepped = time.monotonic()
        super().before_batch()

    def after_step(self, index: int = 0, last: bool = False) -> SyncReport | None:
        """Count an optimizer step, and sync if this worker or another one needs it."""
        self.runtime.after_step()
        self.made += 1
        if self.runtime.pending == 1 and not self.compared:
            self.gradient = float(norms(p.grad for p in self._parameters() if p.grad is not None).sum())
        self.schedules.behind = 1
        left, step = self.runtime.period - self.runtime.pending, time.monotonic() - self.stepped
        report = self._sync_with_others() if self._use(lambda door: door.sync_due(step, left)) else None
        self.stop |= self.schedules.end_now()
        self.schedules.behind = 0
        self.membership.agreed_requests = set(self.membership.requests)  # others need not know
        self.stepped = time.monotonic()
        return report

    def meet(self, *_: Any, **__: Any) -> None:
        """Go on: there are no meetings but syncs."""
        self.membership.all_here = True

    def finish(self) -> None:
        """End training: take part in the syncs of the others until all end, and keep the mean."""
        self.averaged_model.leave()
        while not self.all_ended:
            self._sync_with_others(last=True)
        self.averaged_model.enter()  # with the buffers' mean
        self.averaged_model.local_values = None
        self.runtime.finish()
        self._leave_training()

    # Syncs ------------------------------------------------------------------------------------------------------------

    def _sync_with_others(self, last: bool = False) -> SyncReport | None:
        """Make a sync with all who come, or go on from the last one that they have made.

        Args:
            last: whether this worker has ended training.

        Returns:
            What the sync did; None if there was none.

        Raises:
            SyncError: if this worker's parameters are not finite, or it does not belong to the training.
        """
        start = time.perf_counter()
        self.leave_consensus()
        if not all(self.workers.gather_objects(bool(norms(self._parameters()).isfinite().all()))):
            self._refuse("The parameters of this worker have become NaN or infinite. Lower the learning rate.")
        own = sample(self.runtime)
        while True:
            found = self._be_found()
            answer = self._use(lambda door: door.request(self._description(last))) if found else None
            if answer is None:
                if self.point and not last:
                    return None  # train on alone until it is back
                time.sleep(0.1)
            elif "sync" in answer:
                members = answer["members"]
                means = self._exchange(answer["sync"], members)
                if means is not None:
                    self._adopt(answer, means)
                    # With fewer, it was made to let others in.
                    if len(members) >= self.workers.min_workers or any(member["last"] for member in members):
                        return self._add(SyncReport(drift=relative_drift(own, sample(self.runtime))), start)
            elif "load" in answer:
                if self._load(answer) and not last and len(self.names) >= self.workers.min_workers:
                    return None
            elif "refused" in answer:
                self._refuse(ENDED if answer["refused"] == "ended" else OTHER)
            else:
                self._pause(answer)

    def _use(self, function: Callable[[RendezvousClient], Any]) -> Any:
        """Call a function with the connection to the rendezvous, for this worker's processes; None if it is lost."""
        answer = None
        try:
            answer = function(door) if (door := self._find_rendezvous()) else None
        except OSError:
            self.door = None
        except SyncError as error:
            answer = error
        answer = self.workers.gather_objects(answer)[0]
        if isinstance(answer, SyncError):
            raise answer
        return answer

    def _find_rendezvous(self) -> RendezvousClient | None:
        """Connect to the rendezvous, unless there is a connection; look for it once in a while."""
        start = time.monotonic()
        if self.door is None and start > self.next_try and not self.part:
            try:
                workers, waited = self.workers, start - self.came
                self.door = RendezvousClient(workers.place, workers.secret, bool(self.point), waited, workers.run or "")
                self.next_try = 0.0
            except OSError as error:
                if isinstance(error, OtherVersion):
                    raise SyncError(
                        f"The rendezvous at {self.workers.address} has another version of lightning-slowmo than this "
                        "worker. Install the same one there and here."
                    ) from None
                if isinstance(error, WrongSecret) and not self.point:
                    raise SyncError(
                        f"The rendezvous at {self.workers.address} has another secret than this worker, or only one of "
                        "them has any. Give both the same: slowmo-rendezvous --secret-file, and Elastic(secret=...)."
                    ) from None
                if not self.next_try:
                    where = self.workers.address, error, self.workers.place[1]
                    log.warning("There is no rendezvous at %s: %s. Start it there: slowmo-rendezvous %d.", *where)
                self.next_try = time.monotonic() + 0.5
                if self.point and isinstance(error, TimeoutError):  # which may happen anew, while training stands still
                    self.next_try += 20 * (time.monotonic() - start)
        return self.door

    def _be_found(self) -> bool:
        """Let other workers connect to this one, if the rendezvous is there, at the address that this one has there."""
        address = self._use(lambda door: own_address(door.socket.getsockname()[0]))
        if address and (self.host is None or self.host.address != address):
            if self.host:
                self.host.close()
            self.host = StateServer(address, self.workers.secret, self.workers.grace)
            self.store_port = self.exchange.open(address)
            self.ports = self.workers.gather_objects(self.host.port)
        return bool(address)

    def _description(self, last: bool) -> dict[str, Any]:
        """What the others need to know of this worker."""
        runtime, workers, tensors = self.runtime, self.workers, self._tensors()
        own = {name: getattr(runtime, name) for name in ("syncs", "pending")}
        own["disturbed"] = runtime.externally_modified
        if not self.point:
            self.made = self.age = runtime.steps  # which a checkpoint may have set
        own |= {"steps": self.made, "age": self.age, "rates": learning_rates(runtime.optimizer)}
        own |= {"name": self.name, "training": self.training, "point": self.point or self.name}
        own |= {"min_workers": workers.min_workers, "grace": workers.grace}
        own |= {"due": runtime.due() or not runtime.pending, "last": last, "stop": self.stop}
        own["gradient"] = self.gradient
        own |= {"size": sum(local_tensor(p).nbytes for p in self._parameters()), **self.loaded, "about": self._about()}
        trains = set(self._parameters())
        before = set(runtime.synced) if self.point else trains
        own["trains"] = "".join(str((p in trains) + (p in before)) for p in tensors)
        own["ahead"] = self.schedules.target_offsets()
        own["handed"] = [getattr(each, "handed", 0) for each in workers.state]
        own |= {"address": self.host.address, "ports": self.ports, "store": self.store_port}
        return own

    def _about(self) -> dict[str, Any]:
        """What all workers of a training have in common, by the name that an error gives it."""
        optimizer, tensors = self.runtime.optimizer, self._tensors()
        given = {name: value for name, value in optimizer.defaults.items() if isinstance(value, (int, float, tuple))}
        return {
            "model": crc32(repr([list(p.shape) for p in tensors]).encode()),
            "algorithm": re.sub(r" at 0x\w+", "", repr(self.algorithm)),
            "number of processes": self.workers.processes,
            "optimizer": " | ".join([type(optimizer).__name__, *(f"{name}={value}" for name, value in given.items())]),
        }

    def _tensors(self) -> list[Tensor]:
        """All that may be trained at some time, in an order that all workers have."""
        parameters = [t for t in shared_tensors(self.module).values() if isinstance(t, Parameter)]
        others = [p for group in self.runtime.optimizer.param_groups for p in group["params"]]
        return list(dict.fromkeys([*parameters, *(p for p in others if p.numel() and not hasattr(p, "_ddp_ignored"))]))

    def _exchange(self, sync: str, members: list[dict[str, Any]]) -> Means | None:
        """Take the means of all parameters with the members of a sync; None if not all of them have got everything."""
        rank = next(rank for rank, member in enumerate(members) if member["name"] == self.name)
        if any(member["pending"] for member in members):
            outer_step(self.runtime)  # it is still due if this worker has made no step since the last sync
        runtime, names = self.runtime, [member["name"] for member in members]
        errors = {p: {name: own[name].clone() for name in ERRORS if name in own} for p, own in runtime.state.items()}
        exactly = runtime.average is None or len(members) == 1
        exactly |= any(member["disturbed"] or member["last"] for member in members)  # at the end, all keep the mean

        def begin(present: Members, bucket: Bucket, shares: list[float]) -> Callable[[], Tensor]:
            present.shares = [share * len(members) for share in shares]
            if exactly or not all("anchor" in runtime.state[p] for p in bucket.parameters):
                x = bucket.read().cpu()
                return present.mean(x if shares[rank] else x.zero_())
            if self.owners not in ([], names):
                keep_errors(runtime, bucket, self.owners.index(self.name), len(self.owners), len(members))
            return runtime.average(runtime, bucket, bucket.read())  # type: ignore[misc]

        def average(present: Members) -> Means:
            runtime.workers, present.sent, present.received = present, 0, 0
            begun = [(bucket, begin(present, bucket, shares)) for bucket, shares in self._parts(members)]
            return [(bucket, mean()) for bucket, mean in begun]

        lost: list[str] = []  # names of members that this one cannot reach
        start = time.monotonic()

        def hopeless() -> bool:
            """Whether others have given up, or this worker cannot reach them, which it tries after half a second."""
            nonlocal start
            with suppress(OSError):  # the rendezvous may be lost, and the means come all the same
                if self.door and sync in self.door.poll():
                    return True
            if not self.part and time.monotonic() > start + 0.5:
                start = inf
                lost.extend(member["name"] for member in unreached(self.host, members))
            return bool(lost)

        means: Means | None = None
        try:
            means = self.exchange.meet(sync, self.host.address, members, rank, average, hopeless)
        except RuntimeError as error:
            log.info("A sync begins anew with those who are left. (%s)", str(error).partition("\n")[0][:200])
        if runtime.workers is not self.workers:
            self.workers.sent += runtime.workers.sent
            self.workers.received += runtime.workers.received
            runtime.workers = self.workers
        complete = all(self.workers.gather_objects(means is not None))
        # If the rendezvous is lost, the others find out at the next sync if one of them has not got everything.
        said = {"sync": sync, "ok": complete, "unreached": lost}
        answer = self._use(lambda door: door.request(said)) or {"ok": complete, "beside": 0}
        if not answer["ok"]:
            self.exchange.members = None
            for p, own in errors.items():  # what was sent has not come
                runtime.state[p] = {k: v for k, v in runtime.state[p].items() if k not in ERRORS} | own
            return None
        self.owners = self.owners if exactly else names
        self.donor = bool(answer.get("beside")) and rank == 0
        return means

    def _parts(self, members: Sequence[dict[str, Any]]) -> Iterator[tuple[Bucket, list[float]]]:
        """All that is averaged, and each member's share in it: that of its steps, if it has trained this."""

        def shares(moved: Iterable[bool]) -> list[float]:
            steps = [member["pending"] * has for member, has in zip(members, moved, strict=True)]
            return [own / sum(steps) for own in steps] if any(steps) else [1.0] + [0.0] * (len(steps) - 1)

        alike: dict[tuple[bool, ...], list[Tensor]] = {}
        for p, *flags in zip(self._tensors(), *(member["trains"] for member in members), strict=True):
            alike.setdefault(tuple(flag > "0" for flag in flags), []).append(p)
        for moved, parameters in alike.items():
            if any(moved):
                yield from ((bucket, shares(moved)) for bucket in buckets([parameters]))
        means = averaged_tensors(self.module)
        statistics = [t for t in shared_tensors(self.module).values() if t in means and not isinstance(t, Parameter)]
        yield from ((bucket, shares([True] * len(members))) for bucket in buckets([statistics]))

    def _adopt(self, answer: dict[str, Any], means: Means) -> None:
        """Go on from what all members of a sync have got."""
        runtime, members = self.runtime, answer["members"]
        names = [member["name"] for member in members]
        if set(names) != set(self.names) and not self.part:
            log.info("Workers that train together: %d.", len(names))
        if not self.compared and len(members) > 1 and all(member["pending"] for member in members):
            self.compared, gradients = True, {member["gradient"] for member in members}
            if len(gradients) == 1 and any(gradients):
                warnings.warn(EQUAL_BATCHES, stacklevel=2)
        fastest = max(members, key=lambda member: member["steps"])
        runtime.steps = self.age = fastest["steps"]
        self.schedules.follow(fastest["ahead"])
        rates = zip_longest(*(member["rates"] for member in members))  # some may have added layers
        runtime.rates = [fmean(rate for rate in group if rate is not None) for group in rates]
        del runtime.rates[len(runtime.optimizer.param_groups) :]
        runtime.externally_modified = any(member["disturbed"] for member in members)
        self.stop |= any(member["stop"] or member["last"] for member in members)
        self.all_ended = all(member["last"] for member in members)
        for index, each in enumerate(self.workers.state):
            if isinstance(each, ElasticSampler):
                each.deal({member["name"]: member["handed"][index] for member in members}, names, self.name)
        tensors = self._tensors()
        for p, *flags in zip(tensors, *(member["trains"] for member in members), strict=True):
            if set(flags) != {"2"}:  # not all have trained it since the last sync: no outer step, here or there
                runtime.state.pop(p, None)
        runtime.synced, moved = self._parameters(), set(tensors)  # what else has a mean is shown alone
        with shift_weight_copies(runtime):
            runtime.start_next_period(
                (b, mean.to(b.tensors[0].device)) for b, mean in means if b.parameters[0] in moved
            )
        self.parent, self.point, self.training = self.point, answer["sync"], answer["training"]
        self.names, self.averaged_model.latest, self.pause = names, means, 1.0
        if self.donor:
            self.host.offer(self.point, pack(self))

    # Beside the training ----------------------------------------------------------------------------------------------

    def _load(self, answer: dict[str, Any]) -> bool:
        """Take over the state of the last sync, while the others train; return whether they expect this worker now."""
        point, members, start = answer["load"], answer["members"], time.monotonic()
        donor = members[0]
        self._compare(donor["about"])
        lost = self.workers.gather_objects([] if self.part else unreached(self.host, members, back=True))[0]
        state, size = None, 0
        if not lost:
            place, known = (donor["address"], donor["ports"][self.part]), shared_tensors(self.module).values()
            try:
                state, size = load(place, self.workers.secret, self.workers.grace, point, known)
            except (OSError, ValueError) as error:
                log.info("The state of the training has not come: %s.", error)
        complete = all(self.workers.gather_objects(state is not None))
        self.workers.received += size
        self.loaded = {"seconds": (time.monotonic() - start) * complete, "bytes": size}
        said = {"loaded": point if complete else "", "unreached": [member["name"] for member in lost], **self.loaded}
        if lost:
            self._use(lambda door: door.request(said))
            self._pause({"apart": [member["address"] for member in lost]})
        elif state and (self._use(lambda door: door.request(said)) or {"ok": False})["ok"]:
            try:
                self._take_over(answer, unpack(state))
            except BaseException:
                self._leave_training()  # the others would wait for this worker
                raise
            return True
        return False

    def _take_over(self, answer: dict[str, Any], content: dict[str, Any]) -> None:
        """Go on from the state of the last sync, with this worker's steps if it has missed this one alone."""
        runtime, pending, late = self.runtime, self.runtime.pending, []
        if pending and self.point == content["parent"]:
            for bucket, mean in self.averaged_model.latest:
                x = bucket.read()
                before = global_parameters(runtime, bucket).read() if runtime.outer else mean.to(x)
                late.append((bucket, x.sub_(before)))
        take_over(self, content)
        self.parent, self.point, self.training = content["parent"], answer["load"], answer["training"]
        self.names, self.pause = [member["name"] for member in answer["members"]], 1.0
        runtime.externally_modified, runtime.synced = content["disturbed"], self._parameters()
        del runtime.rates[len(runtime.optimizer.param_groups) :]  # the others may have added layers
        self.made = self.age = runtime.steps
        self.schedules.follow(content["ahead"])
        self.averaged_model.latest = [(bucket, bucket.read().cpu()) for bucket, _ in self._parts(answer["members"])]
        if late:
            outer_step(runtime)
            for bucket, steps in late:
                bucket.write(bucket.read().add_(steps))
            runtime.pending = pending
        if not self.part:
            log.info("This worker has the state of the training, and takes part.")

    def _compare(self, theirs: dict[str, Any]) -> None:
        """Make sure that this worker belongs to a training.

        Raises:
            SyncError: if not; says what differs.
        """
        for name, own in self._about().items():
            if theirs[name] != own and not (name == "optimizer" and self.workers.run):
                both = [str(text).split(" | ") for text in (own, theirs[name])]
                here, there = (", ".join(x for x in each if x not in other) for each, other in (both, both[::-1]))
                values_ = "" if name == "model" else f": {here} here, {there} there"
                self._refuse(
                    f"The {name} of this worker is not that of the others at {self.workers.address}{values_}. Give all "
                    'workers the same. Another training needs a name of its own: Elastic(..., run="...").'
                )

    def _pause(self, answer: dict[str, Any]) -> None:
        """Say why this worker cannot take part at present, and wait for a while, each time longer."""
        if not self.part and "apart" in answer:
            log.warning(
                "No connection comes about between this worker, %s, and %s, so the others train without it. Open all "
                "ports between them, or name the network interface: GLOO_SOCKET_IFNAME=eth0. Next try in %.0f s.",
                *(self.host.address, ", ".join(answer["apart"]), self.pause),
            )
        elif not self.part:
            log.warning(
                "The link of this worker is too slow: each sync would take %.1f s, after %.1f s of training, so the "
                "others train without it. Raise sync_every, or send less with a compressor. Next try in %.0f s.",
                *(answer["slow"], answer["period"], self.pause),
            )
        time.sleep(self.pause)
        self.pause, self.loaded = min(2 * self.pause, LONGEST_PAUSE), {"seconds": 0.0, "bytes": 0}

    def _refuse(self, reason: str) -> NoReturn:
        """End this worker's part in the training."""
        self._leave_training()
        raise SyncError(reason)

    def _leave_training(self) -> None:
        """Let the others know that this worker takes part no more."""
        self.door = self.exchange.members = None
        if self.host:
            self.host.close()


class LatestMean(AveragedModel):
    """Shows the mean of the last sync: no worker has to wait for others to validate, or to save."""

    latest: Means = ()

    @torch.no_grad()
    def enter(self, exact: Sequence[bool] = ()) -> None:
        """Let the module hold the mean, and keep this worker's own values."""
        self.reshard()
        self.local_values = [(t, local_tensor(t).clone()) for bucket, _ in self.latest for t in bucket.parameters]
        for bucket, mean in self.latest:
            bucket.write(mean)
        self._shown = checksums(t for t, _ in self.local_values)
