"""A run of ``lean`` that 0.8 has started continues in today's blocks, in which each expert is a matrix.

This command has saved the state, with the parameters at which 0.8 itself ends::

    PYTHONPATH=<0.8> python tests/compat/test_stacked_experts.py
"""

from pathlib import Path

import torch
from torch.utils._pytree import tree_map_only

from lightning_slowmo import Engine, Lean, Workers, together
from lightning_slowmo.algorithms.lean import blocks

FILE = Path(__file__).with_name("stacked_experts_of_0.8.pt")
SHAPE, SAVED_AT, STEPS = (3, 4, 6), 11, 30


def train(workers, steps, saved=None):
    """Return a worker's parameter and its engine's state after a range of steps."""
    p = torch.nn.Parameter(saved[0].clone() if saved else torch.zeros(SHAPE, dtype=torch.float64))
    optimizer = torch.optim.SGD([p], 0.1)
    engine = Engine(Lean(), [optimizer], workers)
    for state in saved[1:] if saved else ():
        engine.load_state(state)
    for step in steps:
        p.grad = torch.sin(torch.arange(p.numel()).view(SHAPE) ** 2 * (1 + workers.rank) + p.detach() + step / 9)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    return tree_map_only(torch.Tensor, torch.clone, [p.detach(), engine.shared_state(), engine.local_state()])


def run(steps, saved=(None, None)):
    return together(Workers.simulated(2), lambda workers: train(workers, steps, saved[workers.rank]))


def test_a_run_of_0_8_uses_its_residuals_in_the_new_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "STACKED_COLUMNS", 2)  # so that the file is small
    monkeypatch.setattr(blocks, "STACKED_ELEMENTS", 2)
    saved, _ = torch.load(FILE)
    ((end, _, own), _) = run(range(SAVED_AT, STEPS), saved)
    (entries,) = own["units"][0]["state"].values()
    assert {len(x) for x in entries["error of means"].values()} == {SHAPE[1] * SHAPE[2]}
    for key in ("error", "error of means"):
        without, _ = torch.load(FILE)
        for _, _, state in without:
            tree_map_only(torch.Tensor, torch.zero_, [each.get(key) for each in state["units"][0]["state"].values()])
        assert not run(range(SAVED_AT, STEPS), without)[0][0].equal(end)


if __name__ == "__main__":
    torch.save([run(range(SAVED_AT)), run(range(STEPS))[0][0]], FILE)
