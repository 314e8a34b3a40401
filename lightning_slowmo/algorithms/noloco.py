"""NoLoCo: local steps, then an outer step towards the mean of a random pair."""

from dataclasses import dataclass

import torch
from torch.optim import Optimizer

from lightning_slowmo.algorithms.gossip import Gossip, PushSum
from lightning_slowmo.checks import check_integer, check_number, check_rate
from lightning_slowmo.communication.buckets import Bucket, local_tensor, preserving
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.schedules import Schedule, check_sync_every
from lightning_slowmo.topology import make


@dataclass(frozen=True)
class NoLoCo(Algorithm):
    """Local steps, then an outer step towards the mean of a random pair; the optimizer's state stays local.

    Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for Large Models", 2025,
    https://arxiv.org/abs/2506.10911. The workers' models stay close but never become equal; as with gossip, their exact
    average is evaluated and saved.

    Args:
        sync_every: optimizer steps between outer steps, or a schedule, see :class:`~lightning_slowmo.LocalSGD`.
        outer_lr: outer learning rate eta.
        outer_momentum: outer momentum mu, in [0, 1).
        seed: seed of the pairs, which are redrawn at each sync. With an odd number of workers, one has no partner.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        Trainer(strategy=SlowMoStrategy(NoLoCo(sync_every=50)))
    """

    elementwise = True

    sync_every: int | Schedule = 50
    outer_lr: float = 0.7
    outer_momentum: float = 0.5
    seed: int = 0

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every)
        check_rate("outer_lr", self.outer_lr)
        check_number("outer_momentum", self.outer_momentum, below=1)
        check_integer("seed", self.seed, least=0)

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts: one message to the partner."""
        return EXCHANGES["one peer"](workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return Pairs(self, optimizer, workers)


class Pairs(PushSum):
    """Runtime of NoLoCo: a round of gossip in pairs, then an outer step towards its result.

    For a pair G, the authors' code has m_i = mu m_i + eta mean_G(x_j - phi_j) + eta (mean_G phi_j - phi_i), where the
    phi_j cancel out: only x_j is sent. Here ``z`` in :attr:`state` is phi_i.
    """

    communicates_every_step = False

    def __init__(self, config: NoLoCo, optimizer: Optimizer, workers: Workers) -> None:
        pairs = Gossip(make("random_matching", seed=config.seed))
        super().__init__(pairs, optimizer, workers, config.sync_every)
        self.eta, self.mu, self.keeps_z = config.outer_lr, config.outer_momentum, True

    def sync(self) -> None:
        """Run one round. An overwritten tensor sits it out, unless all workers know that it restarts."""
        withheld = () if self.externally_modified else self.overwritten
        with preserving(withheld):  # the partner's outer momentum would take the overwrite for progress
            for p in withheld:
                local_tensor(p).copy_(self.slow_state(p, "z"))
            super().sync()

    def _mixes_in_place(self, bucket: Bucket) -> bool:
        """Return False: the outer step needs phi_i after the round."""
        return False

    def _adopt(self, bucket: Bucket, z: Bucket) -> None:
        mean, momentum = z.read(), self.slow_bucket(bucket, "m", torch.zeros_like)
        phi, m = self.slow_bucket(bucket, "z").read().to(mean.device), momentum.read()
        for p, phi_p, m_p, mean_p in zip(bucket.parameters, *map(bucket.pieces, (phi, m, mean)), strict=True):
            if self.externally_modified and p in self.overwritten:  # phi may be far from the new weights
                phi_p.copy_(mean_p), m_p.zero_()
        momentum.write(m.mul_(self.mu).add_(mean.sub_(phi), alpha=self.eta))  # m_i = mu m_i + eta (mean_G x_j - phi_i)
        super()._adopt(bucket, bucket.of(bucket.pieces(phi.add_(m))))  # phi_i = phi_i + m_i and x_i = phi_i
