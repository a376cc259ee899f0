"""The native engine never skips a user's Python, however that enters a model and whenever it does."""

import contextlib
import functools
import itertools
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrize
from torch.overrides import TorchFunctionMode

import manyhands as mh
from manyhands._internal.channels_last import ChannelsLast
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import NativeEngine
from manyhands.engine.patches.layers import use_native_layers
from tests.engine.test_native import CLASSES, Run, batch, compare_with_eager
from tests.scripts.user_loop.running import count_native_nodes

pytestmark = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())

BATCHES = [batch(6, (1, 4, 4), seed) for seed in range(4)]


def build_chain(*last):
    layers = nn.Conv2d(1, 2, 3), nn.Tanh(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(8, CLASSES)
    return nn.Sequential(ChannelsLast(), *layers, *last)


def decay(model):
    """Edit a weight, which no comparison of a pass's outputs or gradients reveals."""
    model._modules["5"]._parameters["bias"].data.sub_(0.01 * torch.is_grad_enabled())


def wrap(function, model):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        decay(model)
        return function(*args, **kwargs)

    return wrapper


def subclass(path, name):
    def change(model, patch, stack):
        module = model.get_submodule(path)
        module.__class__ = type("Own", (type(module),), {name: wrap(getattr(type(module), name), model)})

    return change


def patch_instance(path, name):
    def change(model, patch, stack):
        module = model.get_submodule(path)
        setattr(module, name, wrap(getattr(module, name), model))

    return change


def patch_global(owner, name):
    return lambda model, patch, stack: patch.setattr(owner, name, wrap(getattr(owner, name), model))


def add_global_hook(model, patch, stack):
    stack.enter_context(nn.modules.module.register_module_forward_hook(lambda *args: args[2] * 1.01))


def add_property(model, patch, stack):
    model[4].__class__ = type("Own", (nn.Dropout,), {"p": property(lambda _: decay(model) or 0.2)})


def transpose(model, patch, stack):
    model[1].weight.data = model[1].weight.data.mT


CHANGES = {
    "subclass": subclass("5", "forward"),
    "subclass of the layout": subclass("0", "forward"),
    "subclass of the container": subclass("", "forward"),
    "__call__": subclass("2", "__call__"),
    "__iter__": subclass("", "__iter__"),
    "_conv_forward": subclass("1", "_conv_forward"),
    "instance": patch_instance("2", "forward"),
    "instance's _conv_forward": patch_instance("1", "_conv_forward"),
    "class": patch_global(nn.Tanh, "forward"),
    "function": patch_global(F, "dropout"),
    "property": add_property,
    "hook": lambda model, *_: model[2].register_forward_hook(lambda *args: 2 * args[2]),
    "hook of the layout": lambda model, *_: model[0].register_forward_hook(lambda *args: 2 * args[2]),
    "hook of the container": lambda model, *_: model.register_forward_hook(lambda *args: 2 * args[2]),
    "global hook": add_global_hook,
    "gradient hook": lambda model, *_: model[5].weight.register_hook(lambda gradient: 2 * gradient),
    "parametrization": lambda model, *_: parametrize.register_parametrization(model[5], "weight", nn.Tanh()),
    "setting": lambda model, *_: setattr(model[4], "p", 0.7),
    "mode": lambda model, *_: model[4].eval(),
    "child": lambda model, *_: model.__setitem__(2, nn.Sigmoid()),
    "further child": lambda model, *_: model.append(nn.Tanh()),
    "strides": transpose,
}


def train_in_loop(change, step, *, native):
    torch.manual_seed(0)
    model = build_chain()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        acceleration = stack.enter_context(mh.accelerate(model, optimizer)) if native else None
        for k, one in enumerate(BATCHES):
            if k == step:
                change(model, patch, stack)
            optimizer.zero_grad()
            loss = F.cross_entropy(model(one.inputs), one.target)
            loss.backward()
            assert k >= step or acceleration is None or acceleration.report().native_steps == k + 1
            optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("step", [0, 2])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.covering
def test_a_users_loop_learns_what_torch_learns(change, step):
    native, eager = (train_in_loop(CHANGES[change], step, native=native) for native in (True, False))
    torch.testing.assert_close(native, eager, rtol=1e-4, atol=1e-5)  # float32 sums in another order


@pytest.mark.parametrize("first", [0, 1], ids=["own layer", "stock layers"])
@pytest.mark.parametrize("change", [name for name in CHANGES if name != "strides"])
@pytest.mark.covering
def test_a_worker_follows_a_change_between_steps(change, first):
    def build():
        model = build_chain()
        model[0] = nn.Identity() if first else model[0]
        return model

    def train(engine):
        steps = itertools.count()
        with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:

            def between(model):
                if next(steps) == 7:  # by now tables skip the Python of stock layers
                    CHANGES[change](model, patch, stack)

            return Run(build, engine, BATCHES * 3, lr=0.5, between=between).model.state_dict()

    torch.testing.assert_close(train("native"), train("eager"), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_the_compiled_engine_calls_a_hook_that_is_added_later(monkeypatch):
    monkeypatch.setattr(torch, "compile", functools.partial(torch.compile, backend="eager"))  # needs no compiler

    def train(engine):
        steps = iter(range(len(BATCHES)))
        run = Run(build_chain, engine, BATCHES, between=lambda model: next(steps) == 1 and CHANGES["hook"](model))
        return run.model.state_dict()

    try:
        torch.testing.assert_close(train("compiled"), train("eager"), rtol=0, atol=0)
    finally:
        torch.compiler.reset()


class Clipped(nn.Linear):
    def forward(self, x):
        self.weight.data.mul_(0.9).clamp_(-0.3, 0.3)
        return F.linear(x, self.weight, self.bias)


class Repeated(nn.Linear):
    def forward(self, x):
        for _ in range(int(torch.randint(1, 3, ())) + random.randrange(2)):
            x = F.linear(x, self.weight, self.bias)
        return x


@pytest.mark.parametrize("layer", [Clipped, Repeated])
def test_a_users_layer_runs_once_in_each_step(layer):
    runs = []
    for engine in ("native", "eager"):
        random.seed(0)
        runs.append(Run(lambda: build_chain(layer(CLASSES, CLASSES)), engine, BATCHES))
    native, eager = runs
    torch.testing.assert_close(native.model.state_dict(), eager.model.state_dict(), rtol=1e-4, atol=1e-5)
    assert native.recorded or layer is Clipped  # torch computes a step that changes parameters


def test_a_subclass_that_only_builds_its_layers_is_recorded():
    class Network(nn.Sequential):
        name = "network"

        def __init__(self):
            super().__init__(*build_chain())

        def predict(self, x):
            return self(x).argmax(1)

    compare_with_eager(Network, batches=BATCHES)


def test_hooks_of_a_loss_are_called():
    loss = nn.CrossEntropyLoss()
    loss.register_forward_hook(lambda *args: 1.0001 * args[2])  # too little for the comparison of the first step
    native, eager = (Run(build_chain, engine, BATCHES, loss) for engine in ("native", "eager"))
    assert native.losses == pytest.approx(eager.losses, rel=1e-5)


def test_a_setting_of_the_loss_that_changes_is_followed():
    def train(engine):
        loss = nn.CrossEntropyLoss()
        return Run(build_chain, engine, BATCHES, loss, between=lambda _: setattr(loss, "label_smoothing", 0.5)).losses

    assert train("native") == pytest.approx(train("eager"), rel=1e-5)


@pytest.mark.parametrize("create_graph", [False, True])
def test_a_users_loss_may_differentiate_the_outputs(create_graph):
    def train(engine):
        models = []

        def loss(outputs, target):
            weight = models[0][1].weight
            (slope,) = torch.autograd.grad(outputs.square().sum(), weight, retain_graph=True, create_graph=create_graph)
            return F.cross_entropy(outputs, target) + 0.1 * (slope * weight).sum()

        return Run(lambda: models.append(build_chain()) or models[0], engine, BATCHES, loss).model.state_dict()

    torch.testing.assert_close(train("native"), train("eager"), rtol=1e-4, atol=1e-5)


def test_an_evaluation_follows_a_change():
    run = Run(build_chain, "native", BATCHES)
    answering, x = run.replica.inference_model.eval(), BATCHES[0].inputs
    with torch.no_grad():
        answering(x)
        run.model[2] = nn.Sigmoid().eval()
        assert torch.equal(answering(x), run.model(x))


def test_a_model_with_its_own_forward_is_not_rejected():
    assert NativeEngine().find_obstacle(Clipped(4, 2), nn.CrossEntropyLoss(), torch.eye(4)) == ""


@pytest.mark.parametrize("patched", [(nn.Conv2d, "forward"), (nn.Conv2d, "_conv_forward"), (F, "conv2d")])
def test_operators_do_not_bypass_a_patch(patched, monkeypatch):
    layer, x = nn.Conv2d(64, 64, 3, padding=1), torch.randn(8, 64, 16, 16)
    with use_native_layers(layer):
        assert count_native_nodes(layer(x)) == 1
        monkeypatch.setattr(*patched, lambda *args: x)
        assert layer(x) is x


def test_a_function_mode_sees_the_layers():
    class Recorder(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **(kwargs or {}))

    model, seen = build_chain(), []
    with mh.accelerate(model, torch.optim.SGD(model.parameters())), Recorder():
        model(BATCHES[0].inputs)
    assert seen.count(F.linear) == 1


def vectorize_backward(function, x):
    y = function(x.requires_grad_())
    return torch.vmap(lambda v: torch.autograd.grad(y, x, v)[0])(torch.ones(2))


@pytest.mark.parametrize(
    "derivative",
    [
        functools.partial(torch.autograd.functional.hessian, vectorize=True),
        lambda function, x: torch.func.jacrev(function)(x),
        lambda function, x: torch.func.jvp(function, (x,), (x,)),
        vectorize_backward,
    ],
    ids=["hessian", "jacrev", "jvp", "vmap of grad"],
)
@pytest.mark.filterwarnings("ignore:.*(deprecated|torch.jit.script)")
def test_transforms_give_torchs_results(derivative):
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)), torch.randn(2, 3)
    expected = derivative(lambda x: model(x).square().sum(), x.clone())
    with mh.accelerate(model, torch.optim.SGD(model.parameters())):
        torch.testing.assert_close(derivative(lambda x: model(x).square().sum(), x.clone()), expected)


class LateEvents(nn.Module):
    """In some late steps, edits a mask between two uses, or hands a result to a thread."""

    def __init__(self):
        super().__init__()
        self.layer, self.steps = nn.Linear(8, 4), 0

    def forward(self, x):
        self.steps += self.training
        scores, mask = self.layer(x), torch.zeros(4)
        first = (scores + mask).softmax(1)
        if self.steps == 6:
            mask[:2] = -9
        elif self.steps == 8:
            mask.numpy()[2:] = -9
        elif self.steps == 10:
            with ThreadPoolExecutor(1) as pool:
                scores = pool.submit(torch.sin, scores).result()
        return first + (scores + mask).softmax(1)


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_late_events_under_train_act_as_in_eager(workers):
    x = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    data = x, x[:, :4].argmax(1)
    task = mh.Task(model=LateEvents, data=(data, data), optimizer="sgd(lr=0.5)", batch_size=16, steps=12)
    runs = [mh.train(task, mh.Plan(workers=workers, engine=engine), progress=False) for engine in ("native", "eager")]
    torch.testing.assert_close(*(run.model.state_dict() for run in runs))
