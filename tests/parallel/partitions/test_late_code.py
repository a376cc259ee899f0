"""Code that no trace has reached gets a warning if it makes a partitioned model differ from the whole one."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh

PENALTIES = []


def train(model, caplog, **plan):
    """Return the warnings of a training in which only the last sample has a large input."""
    x = torch.rand(32, 8)
    x[-1] = 99
    loader = torch.utils.data.DataLoader([(row, row[:2] * 0) for row in x], 8)
    task = mh.Task(model=model, data=loader, loss=F.mse_loss, optimizer="sgd(lr=1e-6)", epochs=1)
    mh.train(task, mh.Plan(transport="threads", **plan), progress=False, evaluate="never")
    return [text for text in caplog.messages if "did not reach" in text or "has left a tensor" in text]


class Pair(nn.Module):
    def __init__(self, late):
        super().__init__()
        self.up, self.down, self.late, self.calls = nn.Linear(8, 16), nn.Linear(16, 2), late, 0

    def forward(self, x):
        self.calls += 1
        hidden = self.up(x).tanh()
        outputs = self.down(hidden - hidden.mean(0))
        return outputs + self.late(self, hidden) if self.calls > 3 else outputs


@pytest.mark.parametrize("engine", ["eager", "native"])
@pytest.mark.parametrize(
    ("late", "name"),
    [
        (lambda m, h: h.square().mean(), "mean"),
        (lambda m, h: m.down(F.normalize(h)), "normalize"),
        (lambda m, h: m.down(nn.Softmax(-1)(h)), "softmax"),
        (lambda m, h: h[:, :2], "getitem"),
        (lambda m, h: m.down(F.gelu(1 - h[None].squeeze(0) ** 2) / 2).mean(), None),
    ],
)
def test_late_use_of_split_features_is_named_unless_it_is_elementwise(late, name, engine, caplog):
    warnings = train(Pair(late), caplog, mesh="tensor=2", engine=engine)
    assert len(warnings) == (name is not None)
    assert all(f"calls {name} on the outputs of up" in text and "auto, up=whole" in text for text in warnings)


class Router(nn.Module):
    def __init__(self, keep):
        super().__init__()
        self.layer, self.keep, self.penalties = nn.Linear(8, 8), keep, []

    def forward(self, x, given=None):
        y = self.attention = self.layer(x)
        if x.max() > 50:
            self.keep(self, given, PENALTIES, y)
        return y


class Mixture(nn.Module):
    def __init__(self, keep):
        super().__init__()
        self.router, self.head = Router(keep), nn.Linear(8, 2)

    def forward(self, x):
        given = []
        return self.head(self.router(x, given)) + sum(given)


@pytest.mark.parametrize("engine", ["eager", "native"])
@pytest.mark.parametrize(
    ("keep", "place"),
    [
        (lambda m, given, shared, y: m.penalties.append(y.mean()), "Router.penalties"),
        (lambda m, given, shared, y: setattr(m, "logits", {"first": y}), "Router.logits"),
        (lambda m, given, shared, y: shared.append(y.mean()), "PENALTIES"),
        (lambda m, given, shared, y: given.append(y.mean()), "a list that it is given"),
        (lambda m, given, shared, y: m.penalties.append(y.mean().detach()), None),
    ],
)
def test_auxiliary_loss_of_a_rare_batch_is_named_unless_it_is_detached(keep, place, engine, caplog):
    PENALTIES.clear()
    warnings = train(Mixture(keep), caplog, mesh="pipeline=2", pipeline="gpipe(cut='head')", engine=engine)
    assert len(warnings) == (place is not None)
    assert all(f"with a gradient in {place}," in text for text in warnings)


@pytest.mark.parametrize("engine", ["eager", "native"])
def test_auxiliary_loss_in_a_sequential_model_is_named_too(engine, caplog):
    model = nn.Sequential(Router(lambda m, given, shared, y: m.penalties.append(y.mean())), nn.Linear(8, 2))
    (warning,) = train(model, caplog, mesh="pipeline=2", engine=engine)
    assert "Router.penalties" in warning
