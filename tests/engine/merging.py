"""A LoRA layer that merges its adapter in ``eval()``."""

import torch
from torch import nn


class Merging(nn.Module):
    def __init__(self, inputs=5, outputs=4):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.pretrained = torch.randn(inputs, outputs, generator=generator)
        self.base = nn.Parameter(self.pretrained.clone(), requires_grad=False)
        self.a = nn.Parameter(torch.randn(inputs, 2, generator=generator) / 2)
        self.b = nn.Parameter(torch.randn(2, outputs, generator=generator) / 2)
        self.is_merged = False

    def train(self, mode=True):
        if self.is_merged == mode:
            self.base.data.addmm_(self.a.data, self.b.data, alpha=-1 if mode else 1)
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return x @ (self.base if self.is_merged else self.base + self.a @ self.b)

    def damage(self):
        """Return how far the frozen weight has moved."""
        return (self.train().base - self.pretrained).abs().max().item()
