"""The base class of the accuracy tasks that a torch module defines."""

from functools import cache

import torch

from benchmarks.accuracy.problems.modules import OfModule


def test_a_seed_gives_the_same_weights_in_the_run_that_loads_the_pretrained_model():
    pretrained = cache(lambda: torch.nn.Linear(4, 4).requires_grad_(False))  # its constructor draws random numbers

    class FineTuning(OfModule):
        def module(self):
            return torch.nn.Sequential(pretrained(), torch.nn.Linear(4, 2))

    torch.testing.assert_close(FineTuning().initial(1), FineTuning().initial(1), rtol=0, atol=0)
