"""A model with operators behaves as before with its optimizer, torch's tools, engines and partitioning."""

import copy
import functools

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import manyhands as mh
from manyhands._internal import timing
from manyhands._internal.torch_compat.modules import call_override
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators import linear
from manyhands.engine.operators.common.layer_calls import LayerCall
from manyhands.engine.operators.operator import Operator
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.tape.follow import support
from manyhands.engine.tape.follow.single_calls import dispatch
from manyhands.errors import BadInput
from tests.engine.operators.models import Residual, RowReader, images
from tests.scripts.user_loop.running import count_native_nodes

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")

MODELS = [Residual, functools.partial(Residual, recompute=True), RowReader, functools.partial(RowReader, kind="LSTM")]


@pytest.fixture
def used(monkeypatch):
    """The algorithms that computed a call."""
    torch.manual_seed(0)
    names = []

    def call(operator, *args, **kwargs):
        outputs = nn.Module.__call__(operator, *args, **kwargs)
        names.append(operator.choose_algorithm(*args))
        return outputs

    monkeypatch.setattr(Operator, "__call__", call)
    with timing.use_torch_threads(1):  # the rules ask for more work the more threads there are
        yield names


@pytest.mark.parametrize("factory", MODELS)
def test_existing_optimizer_trains_the_replaced_model_identically(factory, used):
    theirs = factory()
    ours = copy.deepcopy(theirs)
    optimizer = torch.optim.SGD([*ours.parameters(), *theirs.parameters()], lr=0.1)
    assert mh.operators.replace(ours) is ours
    for _ in range(3):
        optimizer.zero_grad()
        (ours(images()).square().mean() + theirs(images()).square().mean()).backward()
        optimizer.step()
    assert set(used) - {"torch"}
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())
    mh.operators.restore(ours)
    assert [(type(m), set(vars(m))) for m in ours.modules()] == [(type(m), set(vars(m))) for m in theirs.modules()]


def test_a_layer_that_was_parametrized_meanwhile_is_restored():
    layer = nn.utils.parametrizations.weight_norm(mh.operators.Linear(4, 4))
    expected = layer(torch.ones(4))
    assert not isinstance(mh.operators.restore(layer), Operator)
    assert torch.equal(layer(torch.ones(4)), expected)


def test_subclasses_are_left_alone():
    class Doubled(nn.Linear):
        pass

    assert type(mh.operators.replace(Doubled(2, 2))) is Doubled


def test_a_pruned_layer_is_measured_and_stays_pruned(costs):
    layer = prune.l1_unstructured(nn.Linear(8, 8), "weight", 0.5)
    mh.operators.replace(layer, torch.ones(2, 8))(torch.ones(2, 8)).sum().backward()
    assert layer.algorithm == "blocked"
    assert torch.equal(layer.weight_orig.grad, 2 * layer.weight_mask)


@pytest.mark.parametrize(
    "settings",
    [
        {"workspace": "1MB"},
        {"algorithms": {"first": "fft", "iner": "fft"}},
        {"algorithms": {"first": "fft", "last": "fft"}},
    ],
)
def test_a_wrong_request_changes_nothing(settings):
    with pytest.raises(BadInput):
        mh.operators.replace(model := Residual(), **settings)
    assert type(model.first) is nn.Conv2d


def test_torch_can_trace_a_replaced_model():
    model = mh.operators.replace(Residual())
    torch.testing.assert_close(torch.fx.symbolic_trace(model)(images()), model(images()))


def train_model(model, **plan):
    task = mh.Task(model=model, data=(images(32), torch.arange(32) % 10), batch_size=16, steps=3)
    return mh.train(task, mh.Plan(**plan)).model


@pytest.fixture
def taken(monkeypatch):
    """For each call of a layer outside a recorded step, whether the native engine gave it to an operator."""
    torch.manual_seed(0)
    answers, takes = [], dispatch.choose
    monkeypatch.setattr(dispatch, "choose", lambda *args: answers.append(takes(*args)) or answers[-1])
    return answers


def forbid_recording(monkeypatch):
    monkeypatch.setattr(support, "find_obstacle", lambda: "the test forbids it")


@pytest.mark.covering
@pytest.mark.parametrize("records", [False, True])
@pytest.mark.parametrize("factory", MODELS)
def test_native_engine_uses_operators_in_unrecorded_steps(factory, records, taken, monkeypatch):
    if not records:
        forbid_recording(monkeypatch)
    model = factory()
    eager = train_model(copy.deepcopy(model), engine="eager", workers=1)
    assert not taken
    native = train_model(model, engine="native", workers=1, threads=1)
    assert records or any(taken) is not getattr(model, "recompute", False)  # under a checkpoint, torch computes
    assert not any(map(call_override, (*model.modules(), *native.modules())))
    torch.testing.assert_close(native.state_dict(), eager.state_dict())
    assert not any(isinstance(m, Operator) or m._forward_pre_hooks for m in (*model.modules(), *native.modules()))


@pytest.mark.slow
@pytest.mark.parametrize("factory", [Residual, RowReader])
@pytest.mark.parametrize("by_user", [False, True])
def test_operators_are_predicted_and_simulated(factory, by_user):
    model = mh.operators.replace(factory()) if by_user else factory()
    task, plan = mh.Task(model=model, data="digits", batch_size=16, steps=3), mh.Plan(workers=1, engine="native")
    assert mh.predict(task, plan).step_s > 0
    assert mh.simulate(task, plan).summary.steps == 3
    notes = mh.predict(task, mh.Plan(workers=1, engine="eager"), compute="roofline").notes
    assert any("prices torch's algorithms" in note for note in notes) == by_user
    assert isinstance(model.last, Operator) == by_user


class Remembering(RowReader):
    """Carries its state from batch to batch, so it takes one size of batch only."""

    def __init__(self):
        super().__init__()
        self.state = torch.zeros(2, 16, 128)

    def forward(self, x):
        y, state = self.cells(x[:, 0], self.state)
        self.state = state.detach()
        return self.last(y[:, -1])


@pytest.mark.wide
@pytest.mark.covering
@pytest.mark.parametrize("engine", ["auto", "native"])
@pytest.mark.parametrize("factory", [Remembering, lambda: nn.Sequential(Remembering())])
def test_trying_an_engine_does_not_disturb_a_model_with_a_state(engine, factory, caplog):
    task = mh.Task(model=factory, data=(images(32), torch.arange(32) % 10), batch_size=16, steps=10)
    torch.testing.assert_close(*(mh.train(task, mh.Plan(workers=1, engine=e)).state for e in (engine, "eager")))
    assert "engine=" not in caplog.text


class OwnLoss(Residual):
    def forward(self, x, target):
        return nn.functional.cross_entropy(self.last(self.inner(self.first(x)).mean((2, 3))), target)


def test_a_model_that_returns_its_loss_gets_operators(taken, monkeypatch):
    forbid_recording(monkeypatch)
    task = mh.Task(model=OwnLoss, data=(images(), torch.arange(16) % 10), loss=None, batch_size=16, steps=3)
    states = [mh.train(task, mh.Plan(workers=1, threads=1, engine=engine)).state for engine in ("native", "eager")]
    assert any(taken)
    torch.testing.assert_close(*states)


def test_right_outputs_with_wrong_gradients_do_not_agree(monkeypatch):
    call, backward = LayerCall(nn.Linear(8, 8), [images()]), linear._BlockedLinearFunction.backward
    assert call.matches_torch("blocked")
    monkeypatch.setattr(
        linear._BlockedLinearFunction, "backward", staticmethod(lambda ctx, dy: backward(ctx, 1.05 * dy))
    )
    assert not call.matches_torch("blocked")


def test_the_engine_drops_an_algorithm_that_disagrees_with_torch(monkeypatch):
    monkeypatch.setattr(dispatch, "_verdicts", {})
    monkeypatch.setattr(dispatch, "_matches_torch", lambda *_: False)
    with use_native_layers(model := RowReader()):
        assert count_native_nodes(model(images())) == 0


def test_operator_requested_in_a_user_loop_stays_after_it(monkeypatch):
    forbid_recording(monkeypatch)
    model = RowReader()
    with mh.join(mh.Plan(engine="native")) as worker:
        worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        assert count_native_nodes(model(images())) == 1
        mh.operators.replace(model, algorithms={"last": "int8"})
    assert (type(model.cells), model.last.algorithm) == (nn.GRU, "int8")


def chain():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, padding=1), nn.Tanh(), nn.Flatten(), nn.Linear(256, 8), nn.Tanh(), nn.Linear(8, 10)
    )


@pytest.mark.parametrize(
    "partitioning",
    [
        {"mesh": "tensor=2"},
        {"mesh": "tensor=2", "tensor": "spatial"},
        {"workers": 2, "tensor": "one_weird_trick"},
        {"mesh": "pipeline=2"},
        {"workers": 2, "shard": 3},
    ],
    ids=str,
)
def test_replaced_model_can_be_partitioned(partitioning):
    model = mh.operators.replace(chain(), algorithms={"0": "direct", "3": "blocked", "5": "blocked"})
    expected = train_model(chain(), workers=1).state_dict()
    torch.testing.assert_close(train_model(model, transport="threads", **partitioning).state_dict(), expected)
