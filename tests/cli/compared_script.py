"""``compared_script.py CASE [scaled]``: trainings and evaluations for ``--compare``, with a fault under the engine."""

import sys

import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        blocks = [x for _ in range(3) for x in (nn.Linear(64, 64), nn.LayerNorm(64), nn.ReLU(), nn.Dropout(0.1))]
        self.body, self.head = nn.Sequential(nn.Linear(20, 64), *blocks), nn.Linear(64, 8)

    def forward(self, x):
        logits = self.head(self.body(x))
        if torch.is_grad_enabled():
            return logits
        logits = factor * logits
        return {"logits": logits, "best": logits.max(1)}


def fit(model, optimizer, steps, inputs, target, loss=F.cross_entropy):
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model.train()(inputs), target).backward()
        optimizer.step()


def evaluate(model):
    with torch.inference_mode():
        for batch in x.split(64):
            model(batch)


def solved():
    model = nn.Linear(20, 8, bias=False)
    model.weight.data.copy_(torch.linalg.lstsq(x.double(), x[:, :8].double().sin()).solution.T)
    fit(model, torch.optim.SGD(model.parameters(), 0.1), 50, x, x[:, :8].sin(), F.mse_loss)


def clipped():
    """Torch's norm of so many gradients is off by 1e-3, and the engine's is right."""
    model, inputs = nn.Linear(2000, 4000), torch.ones(16, 2000) + 0.1 * torch.randn(16, 2000)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    for _ in range(8):
        optimizer.zero_grad()
        (model(inputs) - 3).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()


def epochs():
    model = Model()
    nn.init.zeros_(model.head.weight)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(12):
        fit(model, optimizer, 10, x, y)
        evaluate(model.eval())


def convolutions():
    blocks = [layer for _ in range(3) for layer in (nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU())]
    model = nn.Sequential(*blocks).eval()
    with torch.no_grad():
        for _ in range(200):
            model(torch.randn(32, 16, 24, 24))


if __name__ == "__main__":
    case, fault = [*sys.argv, ""][1:3]
    is_plain = mh.accelerate().report().obstacle
    factor = 1.01 if fault and not is_plain else 1.0
    x = torch.randn(256, 20)
    y = (x[:, :8] + torch.randn(256, 8)).argmax(1)
    globals()[case]()
