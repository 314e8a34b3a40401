"""What the reports count as the algorithm's payload."""

import torch
from torch import nn

from lightning_slowmo import Gossip, LocalSGD, local_steps
from tests.on_workers import taking_turns

PAYLOADS = {"local_sgd": (LocalSGD(3), 4), "sgp": (Gossip(), 12)}
"""Algorithms, and how often each of two workers sends the parameters in 12 steps."""


@taking_turns(2, each=[*PAYLOADS])
def test_the_payload_excludes_control_messages_buffers_broadcasts_and_validation(workers, case):
    algorithm, copies = PAYLOADS[case]
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8))  # with other initial weights on each worker
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with local_steps(model, optimizer, algorithm, workers) as loop:
        for step in range(12):
            model(torch.randn(5, 4)).sin().sum().backward()
            optimizer.step()
            if step == 4:
                with loop.consensus():
                    pass
    assert loop.report.payload_bytes == copies * sum(p.nbytes for p in model.parameters())
    assert loop.report.bytes_sent == workers.sent > loop.report.payload_bytes
