"""Small typical user models."""

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint


class Residual(nn.Module):
    def __init__(self, channels=32, recompute=False):
        super().__init__()
        self.first = nn.Conv2d(1, channels, 3, padding=1)
        self.inner = nn.Conv2d(channels, channels, 3, padding=1, bias=False)
        self.norm, self.last, self.recompute = nn.BatchNorm2d(channels), nn.Linear(channels, 10), recompute

    def forward(self, x):
        x = self.first(x).tanh()
        x = x + self.norm(checkpoint(self.inner, x, use_reentrant=False) if self.recompute else self.inner(x))
        return self.last(x.tanh().mean((2, 3)))


class RowReader(nn.Module):
    def __init__(self, inputs=(1, 8, 8), kind="GRU"):
        super().__init__()
        self.cells, self.last = getattr(nn, kind)(inputs[-1], 128, 2, batch_first=True), nn.Linear(128, 10)

    def forward(self, x):
        return self.last(self.cells(x[:, 0], hx=None)[0][:, -1])


def images(n=16):
    return torch.randn(n, 1, 8, 8, generator=torch.Generator().manual_seed(0))
