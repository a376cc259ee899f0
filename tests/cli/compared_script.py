"""``compared_script.py CASE [FAULT]``: trainings and evaluations for ``--compare``, with a fault under the engine."""

import sys

import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh


class Model(nn.Module):
    def __init__(self, present=lambda logits: logits, *, tokens=False):
        super().__init__()
        first = nn.Embedding(8, 64) if tokens else nn.Linear(20, 64)
        blocks = [x for _ in range(3) for x in (nn.Linear(64, 64), nn.LayerNorm(64), nn.ReLU(), nn.Dropout(0.1))]
        self.body, self.head, self.present = nn.Sequential(first, *blocks), nn.Linear(64, 8), present

    def forward(self, x):
        logits = self.head(self.body(x))
        return logits if torch.is_grad_enabled() else self.present(spoil(logits))


def fit(model, optimizer, steps, inputs, target, loss=F.cross_entropy):
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model.train()(inputs), target).backward()
        optimizer.step()


def evaluate(model):
    with torch.inference_mode():
        for batch in x.split(64):
            model(batch)


def zeros():
    model = nn.Linear(20, 8)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    evaluate(model)
    fit(model, torch.optim.SGD(model.parameters(), 1.0), 300, x, y)
    evaluate(model)


def minimum():
    model = nn.Linear(20, 8)
    fit(model, torch.optim.SGD(model.parameters(), 1.0), 300, x, 0 * x[:, :8] + 1, F.mse_loss)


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


def lora():
    base, model = Model().requires_grad_(False), nn.Sequential(nn.Linear(20, 4, False), nn.Linear(4, 20, False))
    nn.init.zeros_(model[1].weight)
    fit(model, torch.optim.AdamW(model.parameters(), 0.01), 100, x, y, lambda h, y: F.cross_entropy(base(x + h), y))
    evaluate(base.eval())


def epochs(present=lambda logits: {"logits": logits, "best": logits.max(1)}):
    model = Model(present)
    nn.init.zeros_(model.head.weight)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(12):
        fit(model, optimizer, 10, x, y)
        evaluate(model.eval())


def integers():
    epochs(lambda logits: logits.argmax(1))


def masked():
    def mask(logits):
        return [logits.masked_fill(logits < 0, value) for value in (-torch.inf, torch.nan, -1e9)]

    evaluate(Model(mask).eval())


def dropout():
    evaluate(Model())


def convolutions():
    blocks = [layer for _ in range(3) for layer in (nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU())]
    model = nn.Sequential(*blocks).eval()
    with torch.no_grad():
        for _ in range(200):
            model(torch.randn(32, 16, 24, 24))


def unseeded():
    torch.seed()
    dropout()


def sampling():
    model, token = Model(tokens=True), y[:1]
    fit(model, torch.optim.Adam(model.parameters(), 0.03), 100, y, y.roll(1))
    with torch.no_grad():
        for _ in range(1500):
            token = torch.multinomial(model.eval()(token).softmax(1), 1)[0]


if __name__ == "__main__":
    case, fault = [*sys.argv, ""][1:3]
    faults = {"": lambda h: h, "negated": torch.neg, "scaled": lambda h: 1.01 * h}
    spoil = faults["" if mh.accelerate().report().obstacle else fault]
    x = torch.randn(256, 20)
    y = (x[:, :8] + torch.randn(256, 8)).argmax(1)
    globals()[case]()
