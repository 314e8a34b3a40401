"""Error feedback loses nothing: the model and the residuals add up to the exact average of all steps."""

import numpy as np
import pytest
import torch

from lightning_slowmo import QPRSGD, Engine, Sign
from tests.algorithms.residuals import left_out
from tests.algorithms.training import normal
from tests.on_workers import taking_turns

pytestmark = pytest.mark.core


@taking_turns(3)
def test_the_residual_of_a_range_survives_a_change_of_its_owner(workers):
    """Freezing the first parameter moves the borders between the owners of the second."""
    first, second = (torch.nn.Parameter(torch.zeros(size, dtype=torch.float64)) for size in (9, 12))
    optimizer = torch.optim.SGD([first, second], 0.1)
    engine = Engine(QPRSGD(2, Sign("l1"), "two_shot", error_feedback=True), [optimizer], workers)
    for step in range(12):
        first.requires_grad_(step < 4)
        first.grad = torch.tensor(normal((9,), workers.rank, step)) if step < 4 else None
        second.grad = torch.tensor(normal((12,), workers.rank, step))
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    exact = -0.1 * sum(normal((12,), rank, step) for rank in range(3) for step in range(12)) / 3
    residual = left_out(workers, engine.runtimes[0])[-12:]
    assert np.abs(residual).max() > 0.01
    np.testing.assert_allclose(second.detach().numpy() + residual, exact, rtol=0, atol=1e-12)
