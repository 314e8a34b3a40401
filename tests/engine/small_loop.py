"""A short training loop with a hook at each step."""

import torch

from lightning_slowmo import local_steps


def train(workers, net, algorithm, steps, hook=None, optimizer=None):
    """Train in a plain loop, and call ``hook(step, local_steps)`` after each step."""
    optimizer, generator = optimizer or torch.optim.SGD(net.parameters(), 0.05), torch.Generator()
    generator.manual_seed(workers.rank)
    with local_steps(net, optimizer, algorithm, workers) as loop:
        for step in range(1, steps + 1):
            x = torch.randn(8, 4, generator=generator)
            optimizer.zero_grad()
            (net(x) - x).square().mean().backward()
            optimizer.step()
            if hook:
                hook(step, loop)
    return loop


def equal(workers, tensor):
    first, *others = workers.gather_objects(tensor.tolist())
    return all(other == first for other in others)
