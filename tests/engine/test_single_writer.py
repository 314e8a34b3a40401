"""``torch.distributed.checkpoint`` saves one worker's optimizer state."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from lightning_slowmo import local_steps
from tests.harness import run
from tests.strategies.models import Regression, data


def save_moments(rank, folder):
    model = Regression(adam=True)
    optimizer = model.configure_optimizers()
    with local_steps(model.net, optimizer) as steps:
        for batch in data(rank):
            model.loss(batch).backward()
            optimizer.step()
        moments = {f"{i} {key}": t for i, state in enumerate(optimizer.state.values()) for key, t in state.items()}
        with steps.consensus():
            if rank == 0:
                optimizer.state_dict()  # no collective
            dcp.save(moments, checkpoint_id=folder)
        dcp.load(saved := {key: torch.empty_like(t) for key, t in moments.items()}, checkpoint_id=folder)
        return {torch.equal(saved[key], t) for key, t in moments.items() if t.dim()}


@pytest.mark.processes
def test_all_saved_moments_are_the_first_workers(tmp_path):
    assert run(2, save_moments, str(tmp_path)) == [{True}, {False}]
