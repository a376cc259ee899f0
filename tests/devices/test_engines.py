"""The engines ``graph`` and ``compiled`` on a GPU."""

import os
import random
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands.engine import compiled
from manyhands.engine.tape.backends.graph_program import GraphProgram
from manyhands.errors import BadInput
from manyhands.training.plan import engines
from tests.devices.runs import (
    assert_same_model,
    cases,
    cases_by_machine,
    layers,
    normed,
    stand_in_only,
    train,
    train_and_resume,
)
from tests.engine.tape.fake_gpu import use_fake_gpu

GPUS_NEEDED = 1


class LinearThenFunction(nn.Module):
    """A linear layer, and then ``function(self, outputs)``."""

    def __init__(self, function):
        super().__init__()
        self.linear, self.spare, self.function, self.calls = nn.Linear(64, 10), nn.Linear(10, 10), function, 0
        self.register_buffer("shift", torch.zeros(10))

    def forward(self, x):
        return self.function(self, self.linear(x.flatten(1)))


class Rows(nn.Module):
    """Reads an image as a sequence of rows."""

    def __init__(self):
        super().__init__()
        self.lstm, self.output = nn.LSTM(8, 8, batch_first=True), nn.Linear(8, 10)
        self.attention = nn.TransformerEncoderLayer(8, 2, 8, batch_first=True)

    def forward(self, x):
        return self.output(self.attention(self.lstm(x.view(-1, 8, 8))[0]).mean(1))


class Decaying(nn.Linear):
    def forward(self, x):
        self.weight.data.mul_(0.9)
        return super().forward(x.flatten(1))


def stacked_rows():
    model = Rows()
    model.lstm = nn.LSTM(8, 8, 2, batch_first=True, dropout=0.2)
    return model


def drawing(generator):
    model = LinearThenFunction(lambda m, y: y * m.generator.random())
    model.generator = generator
    return model


def pick_labels(outputs, y, device):
    return -outputs.log_softmax(1)[torch.arange(len(y), device=device), y].mean()


def zero_columns(_, y):
    y[:, [0, 2]] = 0
    return y


def noisy():
    return nn.Sequential(*normed(), nn.Dropout(0.3))


def gathered_loss(outputs, target):
    return F.cross_entropy(mh.gather(outputs), mh.gather(target))


def count_graph_runs():
    return mock.patch.object(GraphProgram, "run", autospec=True, side_effect=GraphProgram.run)


X, Y = torch.rand(70, 64, generator=torch.Generator().manual_seed(0)), torch.arange(70) % 10
CAPTURED = {
    "dropout and batch norm": {"model": noisy, "optimizer": "adam"},
    "uneven batches": {"data": (X, Y), "micro_batches": 3, "steps": 9, "clip": 0.1},
    "labels left out": {"data": (X, Y.masked_fill(Y < 4, -100)), "micro_batches": 2},
    "total and count": {"loss": "cross_entropy(ignore_index=3)", "micro_batches": 2},
    "class weights": {"loss": nn.CrossEntropyLoss(weight=torch.arange(1.0, 11))},
    "sum": {"loss": "squared_error(l2=0.1)", "optimizer": "sgd(lr=0.001)"},
    "user's loss": {"loss": lambda outputs, y: F.cross_entropy(outputs, y) + outputs.square().mean()},
    "unused parameters": {"model": lambda: LinearThenFunction(lambda _, y: y), "optimizer": "adamw(weight_decay=1.0)"},
    "noise": {"model": lambda: LinearThenFunction(lambda m, y: m.spare(y) + torch.randn(10, device=y.device))},
    "index on the GPU": {"loss": lambda outputs, y: pick_labels(outputs, y, y.device)},
    "lstm and attention": {"model": Rows},
    **{name: {"precision": name} for name in ("bfloat16", "float16", "tf32")},
    "lbfgs": {"optimizer": "lbfgs(lr=0.1, max_iter=1)"},
    **{name: {"model": name} for name in ("cnn", "backpropagation", "rbm")},
    **{name: {"strategy": name} for name in ("asynchronous", "diloco(inner=2)", "elastic(every=2)")},
}
#: Only the fake GPU follows steps, so the stand-in gets one case and those that cannot run there.
ON_FAKE_GPU = [name for name, options in CAPTURED.items() if name != "rbm" and "precision" not in options]
ON_STAND_IN = ["dropout and batch norm", *(name for name in CAPTURED if name not in ON_FAKE_GPU)]


@cases_by_machine(CAPTURED, on_stand_in=ON_STAND_IN, quick={"dropout and batch norm"})
def test_graphs_learn_what_eager_learns(gpus, case):
    options = {"steps": 12} | CAPTURED[case]
    with mock.patch.dict(os.environ, MANYHANDS_RECORD="always"), count_graph_runs() as runs:
        result = train(engine="graph", **options)
    expected = train(**options)
    # The stand-in is a mode, under which no step is followed. The RBM has a backward pass of its own.
    assert runs.call_count >= 4 or gpus == "stand-in" or case == "rbm"
    assert_same_model(result, expected, gpus)
    assert result.summary.train_loss == pytest.approx(expected.summary.train_loss, rel=1e-3)


@cases(ON_FAKE_GPU, quick={"dropout and batch norm"})
def test_the_fake_gpu_learns_what_eager_learns(case, monkeypatch):
    monkeypatch.setenv("MANYHANDS_RECORD", "always")
    options = {"steps": 8, "device": "cpu"} | CAPTURED[case]
    expected = train(**options)
    monkeypatch.setattr(engines, "find_engine_problems", lambda *_: [])
    with use_fake_gpu(), count_graph_runs() as runs:
        assert_same_model(train(engine="graph", **options), expected, "stand-in")
    assert runs.call_count >= 4


@stand_in_only
def test_auto_takes_graphs_only_if_they_are_asked_for(gpus):
    assert train(engine="auto").plan.engine == "eager"
    with mock.patch.dict(os.environ, MANYHANDS_GRAPHS="1"):
        assert train(engine="auto").plan.engine == "graph"


TEAMS = {
    "one": {"model": noisy, "ema": 0.9},
    "uneven shares": {"workers": 2, "transport": "gloo", "batch_size": 33, "model": normed},
    "gather": {"workers": 2, "transport": "gloo", "loss": gathered_loss},
}


@cases(TEAMS, quick=())
def test_a_resumed_run_with_graphs_equals_eager(gpus, case, tmp_path):
    assert_same_model(train_and_resume(tmp_path, engine="graph", **TEAMS[case]), train(steps=4, **TEAMS[case]), gpus)


def hooked():
    model = layers()
    model.register_forward_hook(lambda *_: None)
    return model


def then(function):
    return {"model": lambda: LinearThenFunction(function)}


#: Python and hooks that a graph alone would freeze, and calls that it cannot hold.
UNUSUAL = {
    "branch on a value": then(lambda _, y: y if y.sum() > 0 else -y),
    "mask": then(lambda _, y: y + y[y > 0].sum()),
    "numbers of the host": then(lambda _, y: y * torch.rand(())),
    "copy from the host": then(lambda _, y: y * torch.arange(10).to(y.device)),
    "counter": then(lambda m, y: setattr(m, "calls", m.calls + 1) or y / m.calls),
    "replaced buffer": then(lambda m, y: setattr(m, "shift", m.shift + 1) or y / m.shift),
    "reentrant checkpoint": then(lambda m, y: checkpoint(m.spare, y, use_reentrant=True)),
    # Torch's own check reads devices inside an operator, where the stand-in shows the CPU.
    "checkpoint": then(
        lambda m, y: checkpoint(nn.Dropout(), m.spare(y), use_reentrant=False, determinism_check="none")
    ),
    "stacked LSTM with dropout": {"model": stacked_rows},
    "index on the host": {"loss": lambda outputs, y: pick_labels(outputs, y, None)},
    "list as an index": then(zero_columns),
    "own generator": {"model": lambda: drawing(random.Random(0))},
    "hook": {"model": hooked},
    "named terms": {"loss": lambda outputs, y: {"fit": F.cross_entropy(outputs, y)}},
    "wait": then(lambda _, y: torch.cuda.synchronize() or y),
    "edited weights": {"model": lambda: Decaying(64, 10)},
}


@cases(UNUSUAL, quick={"counter"})
def test_any_model_learns_what_eager_learns(gpus, case):
    options = {"steps": 8} | UNUSUAL[case]
    assert_same_model(train(engine="graph", **options), train(**options), gpus)


def test_capture_computes_nothing_and_replay_reuses_memory(gpus):
    x, captured = torch.zeros(2, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(captured):
        y = 2 * x.add_(1)
    assert x.tolist() == [0, 0]
    captured.replay()
    captured.replay()
    assert y.tolist() == [4, 4]


@stand_in_only
def test_capture_rejects_host_reads(gpus):
    x = torch.ones(1, device="cuda")
    for read in (x.item, x.tolist, x.cpu, x.nonzero):
        with pytest.raises(RuntimeError, match="capturing"), torch.cuda.graph(torch.cuda.CUDAGraph()):
            read()


@stand_in_only
def test_compiled_reports_what_a_gpu_lacks(gpus):
    with (
        mock.patch("torch.cuda.get_device_capability", return_value=(6, 1)),
        pytest.raises(BadInput, match=r"has 6\.1"),
    ):
        train(engine="compiled")
    with mock.patch.dict("sys.modules", triton=None):
        assert "pip install triton" in compiled.find_gpu_problem()


@pytest.mark.slow
def test_compiled_learns_what_eager_learns(gpus):
    """Under the fake torch compiles nothing, so there this shows only that the compiled module trains."""
    with mock.patch.object(compiled, "find_gpu_problem", str if gpus == "stand-in" else compiled.find_gpu_problem):
        assert_same_model(train(engine="compiled", model=normed), train(model=normed), gpus)
