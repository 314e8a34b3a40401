"""Warns of an inner optimizer over which ``lean`` has ended far above DDP's loss."""

from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.optim import Optimizer

from lightning_slowmo.runtime.wrapped_optimizers import is_named, with_members


def warn_of_muon(optimizer: Optimizer) -> None:
    """Warn if an optimizer is a Muon or wraps one, and name the alternatives."""
    found = [each for each in with_members([optimizer]) if is_named(each, ["muon"])]
    if found:
        rank_zero_warn(
            f"{type(found[-1]).__name__} orthogonalizes each worker's updates, and lean orthogonalizes their mean "
            "again, which can raise the final loss well above DDP's: use the quantized strategy, or on the slowest "
            "links compare lean with the algorithm "
            "SlowMo(compressor=Uniform(3, fit_range=True)), which lost less only in short runs."
        )
