"""Lean: local steps with a quantized all-reduce that overlaps with training. This project's algorithm for slow links.

With x the global parameters, x_i those of worker i, Q the quantizer, and e_i and e' error-feedback residuals::

    e_i += x - x_i;    q_i = Q(e_i);    e_i -= q_i                  each worker, then the reduce-scatter
    e' += g R(q_1, ..., q_n);    D = Q(e');    e' -= D              each block's owner, then the all-gather
    x -= D;    x_i = x + k s_i;    e_i -= (1 - k) s_i               after the overlap, with local progress s_i

R is a rule of :mod:`~lightning_slowmo.kernels.row_rules`, g the gain of
:mod:`~lightning_slowmo.algorithms.lean.progress`, and k is ``keep_local``.
"""

from dataclasses import dataclass, field
from typing import Literal

from torch.optim import Optimizer

from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.lean.auto import AutoLeanLoop
from lightning_slowmo.algorithms.lean.loop import LeanLoop
from lightning_slowmo.algorithms.lean.schedule import PERIODS, LeanSchedule
from lightning_slowmo.checks import check, check_fraction, check_integer, check_rate
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor
from lightning_slowmo.compression.quantizers import THREE_BITS
from lightning_slowmo.costs.period_tuner import SHORTEST
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.error_feedback import warn_of_divergence
from lightning_slowmo.runtime.outer_loop import OuterOptimizer
from lightning_slowmo.runtime.saved_arguments import reading_retired_keys
from lightning_slowmo.runtime.schedules import NEVER, QSR, Ramp, Schedule, Stages


@reading_retired_keys("as_far", "sgd_share", "divided")
@dataclass(frozen=True)
class Lean(DiLoCo):
    """Local steps, and a quantized all-reduce of the pseudo-gradients that overlaps with the following steps.

    It is meant to be used at DDP's learning rate. Over Adam, a rate that is scaled up for dozens of workers can be too
    high for a worker's own batch: lower it. The defaults are the preset ``"lean"``. A single worker trains
    exactly as with DDP, unless the outer optimizer's settings or ``sgd_lr_scale`` are changed.

    Args:
        sync_every: optimizer steps between two syncs of a parameter, or a schedule. Under Adam, the default one starts
            with two periods of 2. ``"auto"`` measures the link while training and takes the shortest period and overlap
            at which no step waits; such a run is not deterministic.
        outer_lr: learning rate of the outer SGD.
        outer_momentum: Nesterov momentum of the outer SGD, as for :class:`DiLoCo`.
        outer_optimizer: another outer optimizer, as for :class:`DiLoCo`.
        compressor: the quantizer of both phases of the all-reduce, used with error feedback. None sends float32,
            and ends training with the exact average instead of one in 8 bits.
        overlap: number of steps that overlap with an all-reduce, or :class:`Stages` of such numbers. It ends when the
            same rows are sent again, at the latest. None is the interval between two fragments, usually 2, and at most
            6. With ``sync_every="auto"`` it is measured, and a number is its upper bound.
        fragments: number of equal parts of the model that sync in turn, in the longest period. None sends one every 2
            steps; less often if that gives more than 12 fragments, or more than two all-reduces in flight.
        keep_local: fraction of the progress made during the overlap that a worker keeps in its parameters when the
            result arrives, in (0, 1]. The rest is added to its next pseudo-gradient. ``"auto"`` is 1 over SGD with
            momentum, and otherwise 0.5.
        match_row_norms: whether each matrix row is rescaled to the norm of the workers' updates of that row, and only
            dense updates are orthogonalized. False orthogonalizes every matrix, as :class:`IsoLoCo` does.
        embedding_step: whether the weights of ``nn.Embedding`` and ``nn.EmbeddingBag`` take the step that DDP's
            optimizer would take. Applies with a :class:`Uniform` compressor, and not to weights that are tied to
            another kind of layer.
        sgd_lr_scale: learning-rate multiplier for inner optimizers whose step is proportional to the gradient, such as
            SGD. A worker's gradient has √n times the noise of DDP's, so ``"auto"`` is 1/√n, and at least 0.5; with
            momentum it is 0.5 from two workers on. With more than eight workers it is 1/√n down to 1/8, and the outer
            step is longer, unless ``match_progress`` or the outer optimizer's settings are changed.
        damp_momentum: whether the momentum buffer of such an optimizer is reduced when an overlapped result moves the
            parameters against it, unless the worker is descending steadily. None is False.
        match_progress: whether a block's outer step is lengthened, up to DDP's progress, while its successive mean
            pseudo-gradients point the same way, as they do at small learning rates. It does not apply with an outer
            momentum or ``outer_optimizer``.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        Trainer(strategy=SlowMoStrategy(Lean(sync_every=2)))
    """

    elementwise = False
    _works_on_shards = True

    sync_every: int | Schedule | Literal["auto"] = PERIODS  # type: ignore[assignment]
    outer_lr: float = 1.0
    outer_momentum: float | Ramp | None = 0.0
    outer_optimizer: OuterOptimizer | None = None
    compressor: Compressor | None = THREE_BITS
    overlap: int | Stages | None = None  # type: ignore[assignment]
    fragments: int | None = None
    keep_local: float | Literal["auto"] = "auto"
    match_row_norms: bool = True
    embedding_step: bool = True
    sgd_lr_scale: float | Literal["auto"] = "auto"
    damp_momentum: bool | None = None
    match_progress: bool = True
    error_feedback: bool | None = field(default=True, init=False, repr=False)

    def __post_init__(self) -> None:
        self.outer_loop()
        if self.sync_every == "auto":
            check("fragments", self.fragments, self.fragments in (None, 1), 'None or 1 with sync_every="auto"')
        if self.overlap is not None and (self.sync_every == "auto" or not isinstance(self.overlap, Stages)):
            check_integer("overlap", self.overlap, least=0)
        check_fraction("keep_local", 1.0 if self.keep_local == "auto" else self.keep_local)
        for name in ("match_row_norms", "embedding_step", "match_progress"):
            check(name, getattr(self, name), isinstance(getattr(self, name), bool), "True or False")
        check("damp_momentum", self.damp_momentum, isinstance(self.damp_momentum, bool | None), "True or False")
        check_rate("sgd_lr_scale", 1.0 if self.sgd_lr_scale == "auto" else self.sgd_lr_scale)

    def outer_loop(self) -> DiLoCo:
        """Return the schedule and the outer optimizer as a configuration of DiLoCo, which validates them."""
        every = SHORTEST if self.sync_every == "auto" else self.sync_every
        return DiLoCo(
            every, self.outer_lr, self.outer_momentum, self.outer_optimizer, self.compressor, 0, self.fragments
        )

    @property
    def streamed(self) -> bool:
        """Whether fragments are ranges of rows, as frequent as :func:`sync_interval` says.

        That needs an overlap, periods that are known in advance, and the outer SGD, which works on parts of tensors.
        """
        return self.overlap != 0 and self.outer_optimizer is None and not isinstance(self.sync_every, QSR)

    def schedule(self) -> LeanSchedule:
        """Return the schedule of fragments and overlaps. With ``sync_every="auto"`` this is only nominal."""
        return LeanSchedule(self.outer_loop().sync_every, self.overlap, self.fragments, self.streamed)

    @property
    def overlap_steps(self) -> float:
        """The overlap in the last stage."""
        return self.schedule().stage(NEVER, NEVER).overlap

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        if self.compressor:
            warn_of_divergence(self.compressor, optimizer)
        loop = AutoLeanLoop if self.sync_every == "auto" else LeanLoop
        return loop(self, optimizer, workers)
