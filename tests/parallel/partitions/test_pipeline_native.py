"""A pipeline on the native engine trains the same model as one eager process."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.torch_compat.modules import call_override
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.operator import Operator
from manyhands.engine.tape.follow.single_calls import dispatch
from manyhands.errors import InvalidPlan
from manyhands.parallel.partitions.pipeline.splitting import sequential
from manyhands.tasks.models.architectures.cnn import cnn
from tests.engine.operators.models import RowReader

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")
slow = pytest.mark.slow

STEPS, MICRO_BATCHES = 4, 4


class Traced(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.hidden, self.output = nn.Conv2d(1, 4, 3), nn.Linear(36, 16), nn.Linear(16, 10)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.conv(x)), 2).flatten(1)
        return self.output(torch.tanh(self.hidden(x)))


def build_mlp(*middle):
    """Return a model whose second stage begins with module 2 and has ``middle`` in it."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.ReLU(inplace=True), *middle, nn.Linear(16, 10))


def build_tied(between):
    first, second = nn.Linear(16, 16), nn.Linear(16, 16)
    second.weight = first.weight
    return build_mlp(first, between, second)


def build_residual():
    class Residual(nn.Conv2d):
        def forward(self, x):
            return x + super().forward(x)

    grouped = nn.Conv2d(16, 16, 3, padding=1, groups=16)
    return nn.Sequential(
        nn.Conv2d(1, 16, 3), nn.Tanh(), Residual(16, 16, 1), grouped, nn.Flatten(), nn.Linear(16 * 36, 10)
    )


MODELS = {
    "traced": (Traced, "hidden"),
    "layer norm": (lambda: build_mlp(nn.Linear(16, 16), nn.LayerNorm(16)), "2"),
    "tied": (lambda: build_tied(nn.Tanh()), "2"),
    "batch norm": (lambda: build_mlp(nn.Linear(16, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh()), "2"),
    "frozen layer": (lambda: build_mlp(nn.Linear(16, 16).requires_grad_(False), nn.Tanh()), "2"),
    "single operators": (build_residual, "2"),
}


def train(model="cnn", *, steps=STEPS, batch_size=24, out=None, resume=False, **plan):
    task = mh.Task(
        copy.deepcopy(model), "digits", steps=steps, batch_size=batch_size, optimizer="sgd(lr=0.1, momentum=0.9)"
    )
    defaults = {"mesh": "pipeline=2", "engine": "native", "transport": "threads", "micro_batches": MICRO_BATCHES}
    plan = mh.Plan(threads=1, **defaults | plan)
    return mh.train(task, plan, out=out, resume=resume, progress=False, evaluate="end")


def train_reference(model="cnn", **options):
    return train(model, mesh="data=1", engine="eager", **options)


def assert_same_training(result, expected):
    # Native kernels add float32 numbers in another order: about 1e-7 in each step, which momentum carries on.
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=1e-4, atol=2e-6)
    assert result.history[-1]["test_loss"] == pytest.approx(expected.history[-1]["test_loss"], rel=1e-5)


@pytest.fixture(scope="module")
def reference():
    return train_reference()


@pytest.mark.parametrize(
    ("schedule", "recompute"),
    [
        ("one_f_one_b", False),
        ("gpipe", True),
        pytest.param("gpipe", False, marks=slow),
        pytest.param("one_f_one_b", True, marks=slow),
        pytest.param("interleaved(cut='relu1, pool1, conv2')", False, marks=slow),
        pytest.param("interleaved(cut='relu1, pool1, conv2')", True, marks=slow),
        pytest.param("written(rows='F0 F1 F2 F3 B3 B1 B2 B0 / F0 F1 F2 F3 B3 B1 B2 B0')", False, marks=slow),
    ],
)
def test_every_schedule_matches_one_eager_process(reference, regions, schedule, recompute):
    result = train(pipeline=schedule, recompute=recompute)
    assert_same_training(result, reference)
    assert result.plan.engine == "native"
    assert len(regions[True]) >= STEPS * MICRO_BATCHES  # the first stage is too small for a region


@pytest.mark.parametrize("recompute", [False, pytest.param(True, marks=slow)])
def test_a_split_backward_pass_has_native_layers(monkeypatch, recompute):
    torch.manual_seed(0)
    model = nn.Sequential(RowReader(), nn.Linear(10, 10))
    calls, choose = [], dispatch.choose
    monkeypatch.setattr(dispatch, "choose", lambda *args: calls.append(call := choose(*args)) or call)
    result = train(model, pipeline="zero_bubble(cut='1')", recompute=recompute)
    assert sum(call is not None for call in calls) >= STEPS * MICRO_BATCHES
    assert_same_training(result, train_reference(model))
    assert not any(map(call_override, result.model.modules()))


@slow
@pytest.mark.parametrize("transport", ["shared", "gloo"])
@pytest.mark.parametrize("mesh", ["pipeline=2", "pipeline=3", "data=2,pipeline=2"])
def test_worker_processes_match_one_eager_process(reference, mesh, transport):
    assert_same_training(train(mesh=mesh, transport=transport), reference)


@slow
@pytest.mark.parametrize("strategy", ["local(every=2)", "slice_update", "gossip"])
def test_other_strategies_match_the_eager_pipeline(strategy):
    plan = {"mesh": "data=2,pipeline=2", "strategy": strategy, "pipeline": "one_f_one_b(cut='conv2')"}
    assert_same_training(train(**plan), train(**plan, engine="eager"))


@slow
@pytest.mark.parametrize(("schedule", "recompute"), [("one_f_one_b", False), ("zero_bubble", False), ("gpipe", True)])
@pytest.mark.parametrize("name", MODELS)
def test_models_match_one_eager_process_and_stay_plain(name, schedule, recompute):
    build, start = MODELS[name]
    torch.manual_seed(0)
    model = build()
    result = train(model, pipeline=f"{schedule}(cut='{start}')", recompute=recompute)
    assert_same_training(result, train_reference(model))
    assert [type(m) for m in result.model.modules()] == [type(m) for m in model.modules()]
    assert not any(isinstance(m, Operator) or m._forward_pre_hooks or call_override(m) for m in result.model.modules())


@slow
def test_micro_batches_of_one_sample_may_overwrite_their_inputs():
    torch.manual_seed(0)
    model = build_mlp()
    result = train(model, batch_size=7, pipeline="gpipe(cut='2')", micro_batches=4)
    assert_same_training(result, train_reference(model, batch_size=7))
    result = train(model, batch_size=1435, pipeline="gpipe(cut='2')")  # the second batch has two samples
    assert_same_training(result, train_reference(model, batch_size=1435))


@slow
@pytest.mark.parametrize("recompute", [False, True])
def test_dropout_draws_the_masks_of_the_eager_pipeline(recompute):
    torch.manual_seed(0)
    layers = [layer for _ in range(3) for layer in (nn.Linear(16, 16), nn.Tanh(), nn.Dropout(0.3))]
    model = build_mlp(nn.Dropout(0.3), *layers)  # the second stage is long enough for a region
    plan = {"pipeline": "gpipe(cut='4')", "transport": "shared", "recompute": recompute}
    native, eager = train(model, **plan), train(model, **plan, engine="eager")
    assert_same_training(native, eager)
    assert not torch.equal(native.model[4].weight, eager.model[4].weight)  # other kernels round differently


@pytest.mark.parametrize("transport", ["threads", pytest.param("shared", marks=slow)])
def test_resume_is_exact(tmp_path, transport):
    plan = {"transport": transport, "pipeline": "one_f_one_b(cut='conv2')"}
    train(steps=2, out=tmp_path, **plan)
    resumed = train(out=tmp_path, resume=True, **plan)
    torch.testing.assert_close(resumed.model.state_dict(), train(**plan).model.state_dict(), rtol=0, atol=0)


def test_stages_do_not_split_fused_layers(monkeypatch):
    monkeypatch.setattr(sequential, "_time_parts", lambda parts, sample: [0, 5, 1, 2, 1, 1, 0, 0, 0])
    model = cnn((1, 8, 8), 10)
    assert sequential.find_split_points(model, 2, None) == ["relu1"]
    assert sequential.find_split_points(model, 2, None, fused=True) == ["conv2"]


@slow
def test_auto_stays_eager():
    assert train(engine="auto", steps=20).plan.engine == "eager"


@pytest.mark.parametrize(
    ("plan", "asked"),
    [
        ({"strategy": "pipedream"}, "engine=native with strategy=pipedream"),
        ({"strategy": "ampnet"}, "engine=native with strategy=ampnet"),
        ({"mesh": "tensor=2,pipeline=2"}, r"engine=native with mesh\(data=1, tensor=2, pipeline=2\)"),
        ({"mesh": "data=2,pipeline=2", "shard": 3}, "engine=native with shard=3"),
        ({"engine": "compiled"}, r"engine=compiled with mesh\(data=1, pipeline=2\)"),
    ],
)
def test_unsupported_plans_are_rejected(plan, asked):
    with pytest.raises(InvalidPlan, match=asked):
        train(**plan)
