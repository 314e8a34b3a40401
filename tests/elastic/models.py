"""A small model for elastic workers, its batches, and the presets that they support."""

import torch

AVERAGING = "local_sgd lean lean_auto slowmo bmuf diloco muloco iso_loco sparse_loco des_loc qprsgd".split()  # noqa: SIM905


class Net(torch.nn.Module):
    """Two layers with batch norm, and a buffer that differs between workers."""

    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(4, 8, bias=False), torch.nn.BatchNorm1d(8))
        self.head = torch.nn.Linear(8, 1)
        self.register_buffer("last_input", torch.zeros(4))
        self.double()
        generator = torch.Generator().manual_seed(0)
        for p in self.parameters():
            p.data = 0.3 * torch.randn(p.shape, generator=generator, dtype=p.dtype)

    def forward(self, x):
        self.last_input.copy_(x[0])
        return (self.head(self.body(x)) - x.sum(1, keepdim=True)).square().mean()


def batch(worker, step):
    return torch.randn(16, 4, generator=torch.Generator().manual_seed(1000 * worker + step), dtype=torch.float64)
