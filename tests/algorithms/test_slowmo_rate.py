"""The learning rate by which SlowMo divides the pseudo-gradient."""

import pytest
import torch

from lightning_slowmo import Engine, SlowMo, Workers

pytestmark = pytest.mark.core


def position(rates, defer_outer_step=True, **options):
    """Return x before the last step, for one worker with a gradient of 1."""
    x = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64))
    optimizer = torch.optim.SGD([x], lr=1.0)
    engine = Engine(
        SlowMo(sync_every=4, slow_momentum=0.5, **options), [optimizer], Workers(), defer_outer_step=defer_outer_step
    )
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        engine.before_batch()
        seen, x.grad = x.item(), torch.ones_like(x)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    return seen


def test_a_rate_that_dips_at_a_sync_counts_with_its_mean():
    swinging = [0.99, 0.99, 0.01, 0.01, 0.01, 0.01, 0.99, 0.99, 1.0]
    assert position(swinging) == pytest.approx(position([0.5] * 9)) == -5.0  # u is 4, then 6


@pytest.mark.parametrize(("overlap", "defer_outer_step"), [(3, True), (4, False), (4, True)])
def test_an_overlapped_outer_step_uses_the_rate_of_its_own_period(overlap, defer_outer_step):
    assert position([1.0] * 4 + [0.1] * 9, defer_outer_step, overlap=overlap) == pytest.approx(-4 - 0.1 * 6 - 0.4)
