"""The native engine as a worker uses it: gradients are torch's up to rounding."""

import logging
import sys
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations

import manyhands as mh
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.engine import native as native_engine
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import NativeEngine, stop_native_engine
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.common.step_sync import compute_gradients_in_lockstep
from manyhands.tasks.models import factory, losses
from manyhands.tasks.models.losses import CrossEntropy, SquaredError
from tests.torch_versions import needs_torchscript

pytestmark = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())

INPUTS, CLASSES = 12, 5
LOSS = CrossEntropy()


def batch(samples=9, shape=(INPUTS,), seed=0, classes=CLASSES):
    generator = torch.Generator().manual_seed(seed)
    target = torch.randint(0, classes, (samples,), generator=generator)
    return Batch(torch.randn(samples, *shape, generator=generator), target, samples)


BATCHES = [batch(seed=seed) for seed in range(3)] + [batch(4, seed=3)]


class Run:
    """Some steps of SGD by an engine: its losses, gradients and draws, and what the model became."""

    def __init__(self, make, engine, batches=BATCHES, loss=LOSS, *, lr=0.1, between=None, **options):
        torch.manual_seed(3)
        self.model = make().train()
        optimizer = torch.optim.SGD([p for p in self.model.parameters() if p.requires_grad], lr=lr)
        self.replica = DataReplica(
            self.model,
            optimizer,
            losses.build(loss),
            comm := SingleCommunicator(),
            common=False,
            engine=engine,
            **options,
        )
        torch.manual_seed(4)
        self.losses, self.gradients = [], []
        for one in batches:
            loss, _ = compute_gradients_in_lockstep(self.replica, comm, one)
            self.losses.append(float(loss))
            self.gradients.append(torch.cat([p.grad for p in self.replica.pieces]))
            for piece in self.replica.pieces:
                self.replica.apply(piece, 0, piece.flat.numel())
            if between is not None:
                between(self.model)
        self.generator = torch.get_rng_state()
        self.recorded = 0 if self.replica._follower is None else self.replica._follower.statistics.native_steps
        stop_native_engine(self.model)


def compare_with_eager(make, *, recorded=True, **options):
    """The same steps by torch and by the native engine; near-ties are improbable."""
    eager, native = Run(make, "eager", **options), Run(make, "native", **options)
    assert bool(native.recorded) == recorded
    assert native.losses == pytest.approx(eager.losses, rel=1e-5)
    for mine, theirs in zip(native.gradients, eager.gradients, strict=True):
        assert float((mine - theirs).norm()) <= 1e-4 * float(theirs.norm())
    assert torch.equal(native.generator, eager.generator)
    torch.testing.assert_close(native.model.state_dict(), eager.model.state_dict(), rtol=1e-4, atol=1e-6)
    return eager, native


def mlp(*between):
    return nn.Sequential(nn.Linear(INPUTS, 32), *between, nn.Tanh(), nn.Linear(32, CLASSES))


def convolutions(layout):
    return nn.Sequential(
        *(nn.Conv2d(4, 8, 3, padding=1), nn.Dropout(0.3), nn.Tanh(), nn.AvgPool2d(2), nn.Dropout(0.5)),
        *(nn.Flatten(), nn.Linear(32, CLASSES)),
    ).to(memory_format=layout)


# -- what it computes --------------------------------------------------------------------------------------------------


def named(loss):
    """The same in every process, which a function's address is not."""
    return getattr(loss, "__name__", repr(loss))


@pytest.mark.parametrize("micro_batches", [1, 3, 50])
def test_steps_match_torch_up_to_rounding(micro_batches):
    compare_with_eager(mlp, micro_batches=micro_batches)


@pytest.mark.parametrize(
    "loss",
    [
        *(CrossEntropy(), SquaredError(), SquaredError(l2=0.1), F.cross_entropy, nn.CrossEntropyLoss()),
        nn.CrossEntropyLoss(reduction="sum"),
    ],
    ids=named,
)
@pytest.mark.parametrize("micro_batches", [1, 3])
def test_classification_losses_match_torch(loss, micro_batches):
    compare_with_eager(mlp, loss=loss, micro_batches=micro_batches, lr=0.01)


@pytest.mark.parametrize("loss", [SquaredError(), F.mse_loss, nn.MSELoss(), nn.MSELoss(reduction="sum")], ids=named)
def test_regression_losses_match_torch(loss):
    numbers = [Batch(one.inputs, one.inputs[:, :CLASSES].sin(), one.count) for one in BATCHES]
    compare_with_eager(mlp, loss=loss, batches=numbers, lr=0.01)


@pytest.mark.parametrize("layout", [torch.channels_last, torch.contiguous_format])
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_dropout_draws_what_torch_would(layout, micro_batches):
    batches = [batch(samples, (4, 4, 4), seed) for seed, samples in enumerate((9, 9, 1, 5))]
    compare_with_eager(partial(convolutions, layout), batches=batches, micro_batches=micro_batches)


def test_dropout_draws_the_same_where_torch_takes_over():
    """A label outside the classes is found after the numbers were drawn."""
    ignored = batch(seed=5)
    ignored.target[8] = -100
    batches = [*BATCHES[:2], ignored, *BATCHES[2:]]
    compare_with_eager(partial(mlp, nn.Dropout(0.4)), batches=batches, loss=nn.CrossEntropyLoss())
    compare_with_eager(partial(mlp, nn.Dropout(0.4)), batches=batches, loss=nn.CrossEntropyLoss(), micro_batches=2)


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_buffers_follow_the_batches_as_torchs_do(micro_batches):
    eager, native = compare_with_eager(lambda: mlp(nn.BatchNorm1d(32)), micro_batches=micro_batches)
    for mine, theirs in zip(native.model.buffers(), eager.model.buffers(), strict=True):
        assert torch.allclose(mine, theirs, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("name", ["cnn", "perceptron(hidden=20)", "logistic"])
def test_builtin_networks_match_torch(name):
    batches = [batch(samples, (1, 28, 28), seed, classes=10) for seed, samples in enumerate((17, 17, 4))]
    compare_with_eager(lambda: factory.build(name, inputs=(1, 28, 28), classes=10), batches=batches)


def test_evaluations_in_between_see_the_same_model():
    def evaluate(model):
        model.eval()
        with torch.no_grad():
            seen.append(model(BATCHES[0].inputs))
        model.train()

    seen = []
    compare_with_eager(mlp, between=evaluate)
    for eager, native in zip(seen[:4], seen[4:], strict=True):
        assert torch.allclose(eager, native, atol=1e-5)


def test_frozen_shared_and_unused_parameters_match_torch():
    def make():
        again, last = nn.Linear(20, 20), nn.Linear(20, CLASSES)
        last.weight.requires_grad_(False)
        model = nn.Sequential(nn.Linear(INPUTS, 20), nn.Tanh(), again, nn.Tanh(), again, nn.Tanh(), last)
        model.spare = nn.Parameter(torch.randn(3))
        return model

    eager, native = compare_with_eager(make)
    assert torch.equal(native.model[-1].weight, eager.model[-1].weight)
    assert torch.equal(native.model.spare, eager.model.spare)
    compare_with_eager(make, micro_batches=2)


def test_batch_of_another_kind_matches_torch():
    double = Batch(BATCHES[0].inputs, F.one_hot(BATCHES[0].target, CLASSES).float(), 9)
    compare_with_eager(mlp, batches=[BATCHES[0], double, BATCHES[1]])


STOCK = {
    "one table": (lambda: nn.Sequential(nn.Flatten(), *mlp()), (3, 4), LOSS),
    "images": (lambda: factory.build("cnn", inputs=(3, 4, 4), classes=CLASSES), (3, 4, 4), F.cross_entropy),
    "dropout": (lambda: nn.Sequential(nn.Flatten(), *mlp(nn.Dropout(0.2))), (3, 4), LOSS),
    "another loss": (mlp, (INPUTS,), SquaredError()),
}


@pytest.mark.parametrize(("make", "shape", "loss"), STOCK.values(), ids=STOCK)
def test_steady_steps_skip_the_python_of_stock_layers_and_keep_their_bits(make, shape, loss, monkeypatch):
    def count_calls(frame, event, _):
        calls.append(event == "call" and frame.f_code is nn.Sequential.forward.__code__)

    calls, batches = [], [batch(4 if seed == 25 else 9, shape, seed) for seed in range(40)]
    sys.setprofile(count_calls)
    try:
        fast = Run(make, "native", batches, loss, lr=0.01)
    finally:
        sys.setprofile(None)
    monkeypatch.setattr(native_engine, "is_enabled", lambda _: False)
    plain = Run(make, "native", batches, loss, lr=0.01)
    assert sum(calls) < 16
    assert (fast.replica._stock_steps._table is not None) == (make in (STOCK["one table"][0], STOCK["images"][0]))
    assert (fast.losses, fast.recorded) == (plain.losses, len(batches))
    assert all(map(torch.equal, fast.gradients, plain.gradients))
    assert fast.replica.checked_passes == plain.replica.checked_passes


@pytest.mark.parametrize("first", [nn.Tanh(), nn.Linear(INPUTS, INPUTS).requires_grad_(False)], ids=["tanh", "frozen"])
def test_a_layer_before_the_program_runs_in_every_step(first):
    compare_with_eager(lambda: nn.Sequential(first, *mlp()), batches=[batch(seed=seed) for seed in range(12)])


def test_late_labels_that_are_all_ignored_count_nothing_and_a_wrong_one_is_named():
    odd = batch()
    odd.target.fill_(-100)
    native, eager = (Run(mlp, engine, [*BATCHES[:1] * 10, odd, BATCHES[1]]) for engine in ("native", "eager"))
    assert native.losses == pytest.approx(eager.losses, rel=1e-5)
    odd.target.fill_(CLASSES)
    with pytest.raises(IndexError, match="Target 5 is out of bounds"):
        Run(mlp, "native", [*BATCHES[:1] * 10, odd])


# -- models with more than layers --------------------------------------------------------------------------------------


class Around(nn.Module):
    """A network whose forward is ``rule``."""

    def __init__(self, rule):
        super().__init__()
        self.body, self.last, self.rule = nn.Linear(INPUTS, INPUTS), nn.Linear(INPUTS, CLASSES), rule

    def forward(self, x):
        return self.last(self.rule(self, x))


def branching(module, x):
    return module.body(x) if x.sum() > 0 else x


def by_mode(module, x):
    return torch.tanh(module.body(x) if module.training else x)


def remembering(module, x):
    module.seen = module.body(x)
    return module.seen


def half_without_gradients(module, x):
    torch.set_grad_enabled(False)
    x = module.body(x)
    torch.set_grad_enabled(True)
    return x


def hooked(register):
    model = mlp()
    register(model)
    return model


def gathering(m, x):
    return mh.gather(m.body(x))


MODELS = {
    "branch": partial(Around, branching),
    "mode": partial(Around, by_mode),
    "memory": partial(Around, remembering),
    "no gradients": partial(Around, half_without_gradients),
    "residual": partial(Around, lambda m, x: x + m.body(x)),
    "samples mixed": partial(Around, lambda m, x: m.body(x) - x.mean(0)),
    "norm": lambda: mlp(nn.LayerNorm(32)),
    "all batches": lambda: mlp(nn.BatchNorm1d(32, momentum=None)),
    "all workers": lambda: mlp(nn.SyncBatchNorm(32)),
    "all workers' rows": partial(Around, gathering),
    "weight norm": lambda: nn.Sequential(parametrizations.weight_norm(nn.Linear(INPUTS, CLASSES))),
    "module hook": partial(hooked, lambda m: m[0].register_forward_hook(lambda *_: None)),
    "gradient hook": partial(hooked, lambda m: m[2].register_full_backward_hook(lambda *_: None)),
    "parameter hook": partial(hooked, lambda m: m[0].weight.register_hook(lambda g: 2 * g)),
}


@pytest.mark.parametrize("name", MODELS)
def test_a_model_is_recorded_unless_a_hook_sees_its_gradients(name):
    compare_with_eager(MODELS[name], recorded=name not in ("gradient hook", "parameter hook"))


def test_a_model_in_float64_stays_with_torch():
    wide = [Batch(one.inputs.double(), one.target, one.count) for one in BATCHES]
    compare_with_eager(lambda: mlp().double(), batches=wide, recorded=False)


@pytest.mark.parametrize(
    "loss",
    [
        *(nn.CrossEntropyLoss(weight=torch.ones(CLASSES)), nn.CrossEntropyLoss(label_smoothing=0.1)),
        *(nn.CrossEntropyLoss(ignore_index=2), CrossEntropy(label_smoothing=0.1), CrossEntropy(ignore_index=0)),
        *(lambda outputs, target: F.cross_entropy(outputs, target), nn.MultiMarginLoss()),
    ],
    ids=named,
)
def test_a_loss_with_options_is_recorded(loss):
    compare_with_eager(mlp, loss=loss)


def test_probabilities_as_targets_are_recorded():
    probabilities = [Batch(b.inputs, F.one_hot(b.target, CLASSES).float(), b.count) for b in BATCHES]
    compare_with_eager(mlp, batches=probabilities)


def test_an_ignored_label_in_one_batch_matches_torch():
    ignored = batch(seed=5)
    ignored.target[2] = -100
    compare_with_eager(mlp, batches=[*BATCHES, ignored, *BATCHES], loss=nn.CrossEntropyLoss())


def test_single_sample_is_not_batch_normalized():
    """As by torch: there is nothing to compare it with."""
    with pytest.raises(ValueError, match="more than 1 value per channel"):
        Run(lambda: mlp(nn.BatchNorm1d(32)), "native", [BATCHES[0], batch(1)])


def test_a_sequence_with_other_layers_is_recorded():
    def make():
        return nn.Sequential(
            *(nn.Conv2d(3, 8, 3), nn.ReLU(), nn.GroupNorm(2, 8), nn.Dropout(0.2), nn.Conv2d(8, 9, 1), nn.Tanh()),
            *(nn.Softmax(1), nn.Flatten(), nn.Linear(9 * 16, CLASSES)),
        )

    batches = [batch(samples, (3, 6, 6), seed) for seed, samples in enumerate((9, 9, 1, 5))]
    for micro_batches in (1, 2):
        compare_with_eager(make, batches=batches, micro_batches=micro_batches)


@pytest.mark.parametrize("register", ["register_forward_hook", "register_forward_pre_hook"])
def test_hooks_of_a_whole_sequence_are_called(register):
    calls = []

    def make():
        model = nn.Sequential(nn.Linear(INPUTS, 9), nn.Sequential(nn.LayerNorm(9), nn.Linear(9, CLASSES)))
        getattr(model, register)(lambda *_: calls.append("outer"))
        getattr(model[1], register)(lambda *_: calls.append("inner"))
        return model

    Run(make, "eager")
    expected = calls.copy()
    calls.clear()
    Run(make, "native")
    assert sorted(calls) == sorted(expected)


def test_a_batch_has_the_same_gradients_whichever_comes_first():
    """A resumed run may begin with the short last batch of an epoch."""
    forward, backward = (Run(mlp, "native", order, lr=0.0) for order in (BATCHES, BATCHES[::-1]))
    assert forward.recorded == backward.recorded == len(BATCHES)
    assert all(map(torch.equal, forward.gradients, backward.gradients[::-1]))


# -- the recorded step in a replica ------------------------------------------------------------------------------------


def residual():
    return Around(lambda m, x: x + torch.tanh(m.body(x)))


def test_recorded_step_registers_no_hook_and_zeroes_no_gradient(monkeypatch):
    def forbid(model):
        monkeypatch.setattr(torch.Tensor, "register_post_accumulate_grad_hook", pytest.fail)
        monkeypatch.setattr("manyhands.parallel.replica.data_replica._clear", pytest.fail)

    assert Run(residual, "native", between=forbid).recorded == len(BATCHES)


def test_a_buffer_that_appears_between_two_checks_is_found():
    def remember(module, x):
        module.passes = getattr(module, "passes", 0) + 1
        if module.passes == 6:
            module.register_buffer("late", torch.ones(()))
        return module.body(x)

    run = Run(partial(Around, remember), "native", BATCHES[:1] * 6)
    assert (run.recorded, [place.name for place in run.replica.places]) == (6, ["late"])


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_a_step_that_falls_back_to_torch_leaves_no_stale_gradient(micro_batches):
    class Reverse(torch.autograd.Function):
        forward = staticmethod(lambda ctx, x: x.clone())
        backward = staticmethod(lambda ctx, gradient: -gradient)

    def vary(module, x):
        module.passes = passes = getattr(module, "passes", 0) + 1
        return x if passes % 5 == 3 else Reverse.apply(module.body(x)) if passes % 5 == 0 else module.body(x)

    compare_with_eager(partial(Around, vary), batches=BATCHES * 3, micro_batches=micro_batches)


@pytest.mark.parametrize("micro_batches", [1, 3])
def test_recorded_loss_may_return_its_own_count(micro_batches):
    def loss(outputs, target):
        return F.cross_entropy(outputs, target, reduction="sum", ignore_index=0), (target != 0).sum()

    _, native = compare_with_eager(residual, loss=loss, micro_batches=micro_batches)
    assert native.recorded == micro_batches * len(BATCHES)


def test_a_recorded_loss_may_name_its_terms(caplog):
    def loss(outputs, target):
        fit, size = F.cross_entropy(outputs, target), outputs.square().mean()
        return {"fit": fit, "size": 0.1 * size}

    torch.manual_seed(0)
    data = torch.randn(40, INPUTS), torch.arange(40) % CLASSES
    task = mh.Task(residual, (data, data), loss=loss, batch_size=8, epochs=2)
    with caplog.at_level(logging.INFO, "manyhands.engine.native"):
        native, eager = (mh.train(task, mh.Plan(workers=1, engine=name), progress=False) for name in ("auto", "eager"))
    assert "torch computes a step" not in caplog.text
    assert native.plan.engine == "native"
    for mine, theirs in zip(native.history, eager.history, strict=True):
        assert mine["terms"] == pytest.approx(theirs["terms"], rel=1e-5)


@pytest.mark.parametrize("sparse", [False, True])
def test_a_table_with_sparse_gradients_learns_what_it_does_in_torch(sparse):
    def make():
        return nn.Sequential(nn.EmbeddingBag(50, 8, sparse=True), nn.Linear(8, CLASSES))

    batches = [Batch((one.inputs.abs() * 10).long().clamp(max=49), one.target, one.count) for one in BATCHES * 2]
    native, eager = (Run(make, engine, batches, sparse=sparse).model.state_dict() for engine in ("native", "eager"))
    torch.testing.assert_close(native, eager, rtol=1e-4, atol=1e-6)


@pytest.mark.filterwarnings("ignore:.*deprecated")
@needs_torchscript
def test_a_scripted_model_is_not_recorded(caplog):
    run = Run(lambda: nn.Sequential(torch.jit.script(mlp())), "native")
    assert run.losses == Run(mlp, "eager").losses
    assert "a module is compiled" in caplog.text


def test_a_native_part_may_begin_with_a_module_that_overwrites_its_inputs():
    model = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4), nn.ReLU(inplace=True), nn.Linear(4, 2))
    assert NativeEngine().find_obstacle(model, nn.CrossEntropyLoss(), torch.eye(4)) == ""


def test_a_loss_beyond_float32_is_not_finite():
    """At this rate each sample's loss is finite in the second step, and their sum is not."""
    torch.manual_seed(0)
    data = torch.ones(8, 4), torch.full((8, 1), 9.0)
    task = mh.Task(nn.Linear(4, 1), data, loss="squared_error", optimizer="sgd(lr=7.6e16)", batch_size=4, steps=2)
    with pytest.raises(mh.errors.NonFiniteLoss):
        mh.train(task, mh.Plan(workers=1, engine="native"), progress=False)


@pytest.mark.parametrize("compress", ["top_k", "qsgd"])
def test_compressors_get_the_recorded_steps_gradients(compress):
    torch.manual_seed(0)
    task = mh.Task(residual, (torch.randn(48, INPUTS), torch.arange(48) % CLASSES), batch_size=8, epochs=1)
    plans = (mh.Plan(workers=2, transport="threads", compress=compress, engine=name) for name in ("native", "eager"))
    native, eager = (mh.train(task, plan, progress=False).state for plan in plans)
    torch.testing.assert_close(native, eager, rtol=1e-4, atol=1e-5)
