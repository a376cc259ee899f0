"""The user's optimizer with a native step: torch's results bit for bit, whatever the loop does to it."""

import contextlib
import copy
import functools
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn, optim

from manyhands.engine.kernels.bindings import library, updates
from manyhands.engine.patches.optimizer_step import RULES, use_native_update
from tests.engine.operators.test_updates import RECIPES

pytestmark = pytest.mark.skipif(library.load() is None, reason="no native library")

#: The kernels fuse products and sums where torch's builds for Linux do. That for Windows fuses fewer.
IS_EXACT = sys.platform == "linux"
TOLERANCE = {"rtol": 0, "atol": 0} if IS_EXACT else {"rtol": 1e-5, "atol": 1e-6}
SHAPES = [(5, 3), (), (0, 2), (1, 1031), (4, 3, 2, 2)]
OPTIMIZERS = {
    **RECIPES,
    "sgd, maximize": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, weight_decay=0.1, maximize=True),
    "adam, maximize": lambda p: optim.Adam(p, lr=np.float64(0.1), weight_decay=0.1, maximize=True),
    "adam, foreach": lambda p: optim.Adam(p, lr=0.1, foreach=True),
}


@pytest.fixture(autouse=True)
def compared_kernels():
    assert all((updates.is_exact if IS_EXACT else updates.is_usable)(rule.apply) for rule in RULES.values())


@pytest.fixture
def correctly_rounded_roots(monkeypatch, compared_kernels):
    """Replace MKL's square roots in torch's optimizers, as large updates do."""

    def take_root(x):
        return torch.sqrt(x.double()).to(x.dtype)

    monkeypatch.setattr(torch.Tensor, "sqrt", take_root, raising=False)
    monkeypatch.setattr(torch.Tensor, "sqrt_", lambda x: x.copy_(take_root(x)), raising=False)
    monkeypatch.setattr(torch, "_foreach_sqrt", lambda tensors: list(map(take_root, tensors)))


def train(make, change=None, *, native, shapes=SHAPES, steps=5):
    """Train on random gradients; ``change(optimizer, parameters)`` runs before the third update."""
    torch.manual_seed(0)
    parameters = [nn.Parameter(torch.randn(shape)) for shape in shapes]
    optimizer = make([{"params": parameters[:2], "lr": 0.02}, {"params": parameters[2:]}])
    with use_native_update(optimizer) if native else contextlib.nullcontext() as update:
        for step in range(steps):
            optimizer.zero_grad(set_to_none=step != 1)
            for i, p in enumerate(parameters):
                if (step, i) not in ((0, 0), (3, 3)):
                    p.grad = torch.randn_like(p)
            if change and step == 2:
                change(optimizer, parameters)
            optimizer.step()
    assert "step" not in vars(optimizer) or change
    return [parameters, optimizer.state_dict()["state"]], update


def compare(make, change=None, **options):
    expected, _ = train(make, change, native=False, **options)
    actual, update = train(make, change, native=True, **options)
    torch.testing.assert_close(actual, expected, equal_nan=True, **TOLERANCE)
    return update


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_steps_equal_torchs(name, request):
    if name == "rmsprop, momentum" and sys.platform == "win32":
        # There our roots are always the correct ones. In this buffer terms of 10 cancel, which shows MKL's last bit.
        request.getfixturevalue("correctly_rounded_roots")
    update = compare(OPTIMIZERS[name])
    assert (update.native_steps, update.torch_steps, update.reason) == (5, 0, "")


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_large_steps_round_their_roots_correctly(name, correctly_rounded_roots):
    assert compare(OPTIMIZERS[name], shapes=[*SHAPES, (5000,)]).native_steps == 5


@pytest.mark.parametrize("name", ["sgd, maximize", "adamw"])
def test_threads_do_not_change_results(name, correctly_rounded_roots):
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        assert compare(OPTIMIZERS[name], shapes=[(7,), (50_001,), (3,), (70_003,)], steps=2).native_steps == 2
    finally:
        torch.set_num_threads(before)


def test_all_threads_fill_the_gradients_with_zeros_where_they_lie():
    parameters = [nn.Parameter(torch.ones(size)) for size in (3, 100_003, 0, 7)]
    memory = torch.ones(4)
    for p in parameters[1:3]:
        p.grad = torch.ones_like(p)
    parameters[0].grad = memory[:3]
    with use_native_update(optimizer := optim.SGD(parameters)):
        optimizer.zero_grad(set_to_none=False)
    assert (memory.tolist(), parameters[1].grad.any(), parameters[3].grad) == ([0, 0, 0, 1], False, None)
    assert parameters[1].grad._version == 1


def test_fused_optimizer_gets_the_default_step():
    actual, _ = train(functools.partial(optim.AdamW, fused=True), native=True)
    expected, _ = train(optim.AdamW, native=False)
    torch.testing.assert_close(actual, expected, **TOLERANCE)


def reload_state(optimizer, parameters):
    state = copy.deepcopy(optimizer.state_dict())
    for of_parameter in state["state"].values():
        for value in of_parameter.values():
            value.mul_(2)
    optimizer.load_state_dict(state)


def add_group(optimizer, parameters):
    parameters.append(nn.Parameter(torch.ones(3)))
    parameters[-1].grad = torch.ones(3)
    optimizer.add_param_group({"params": parameters[-1:], "lr": 0.5})


def move_data(optimizer, parameters):
    parameters[0].data = parameters[0].data * 2


def replace_state(optimizer, parameters):
    state = optimizer.state[parameters[0]]
    state.update({key: value + 1 for key, value in state.items()})


def reset_state(optimizer, parameters):
    del optimizer.state[parameters[3]]


def schedule(optimizer, parameters):
    scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.step()
    scheduler.step()


def add_hooks(optimizer, parameters):
    optimizer.register_step_pre_hook(lambda *_: parameters[0].grad.mul_(2) is None or None)
    optimizer.register_step_post_hook(lambda *_: parameters[0].data.add_(1))


def poison(optimizer, parameters):
    parameters[0].grad[0] = torch.tensor([torch.nan, torch.inf, -torch.inf])


def transpose_gradient(optimizer, parameters):
    parameters[0].grad = torch.randn(3, 5).t()


def reinterpret_data(optimizer, parameters):
    parameters[0].data = parameters[0].data.view(3, 5).t()


def expand_gradient(optimizer, parameters):
    parameters[0].grad = torch.ones(()).expand(5, 3)


def alias_gradient(optimizer, parameters):
    parameters[0].grad = parameters[0].detach()


def use_tensor_rate(optimizer, parameters):
    optimizer.param_groups[0]["lr"] = torch.tensor(0.3)


def add_hooks_and_transpose(optimizer, parameters):
    add_hooks(optimizer, parameters)
    transpose_gradient(optimizer, parameters)


@pytest.mark.covering
@pytest.mark.parametrize("name", ["sgd, momentum", "adamw", "adagrad"])
@pytest.mark.parametrize(
    "change", [reload_state, add_group, move_data, replace_state, reset_state, schedule, add_hooks, poison]
)
def test_changes_in_mid_run_stay_native(name, change):
    assert compare(OPTIMIZERS[name], change).torch_steps == 0


@pytest.mark.parametrize(
    ("change", "steps", "reason"),
    [
        (transpose_gradient, 1, "memory format"),
        (add_hooks_and_transpose, 1, "memory format"),
        (reinterpret_data, 3, "memory format"),
        (expand_gradient, 1, "not a dense"),
        (alias_gradient, 1, "share memory"),
        (use_tensor_rate, 3, "not a Python number"),
    ],
)
def test_unusual_steps_go_to_torch(change, steps, reason):
    update = compare(OPTIMIZERS["adamw"], change)
    assert update.torch_steps == steps
    assert reason in update.reason


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts:FutureWarning")
def test_channels_last_is_native_and_float64_is_not():
    model = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    twin = copy.deepcopy(model)
    optimizer, reference = optim.Adam(model.parameters()), optim.Adam(twin.parameters())
    with use_native_update(optimizer) as update:
        for dtype in (torch.float32, torch.float32, torch.float64):
            x = torch.randn(2, 3, 4, 4, dtype=dtype)
            for m, o in ((model, optimizer), (twin, reference)):
                m.to(dtype)
                o.load_state_dict(o.state_dict())
                o.zero_grad()
                m(x).square().sum().backward()
                o.step()
    assert (update.native_steps, update.torch_steps) == (2, 1)
    torch.testing.assert_close(model.weight, twin.weight, **TOLERANCE)


def test_closure_runs_with_gradients_and_stale_graphs_are_detected():
    p = nn.Parameter(torch.ones(2))
    optimizer = optim.SGD([p], lr=0.25)
    stale = p.square().sum()
    with use_native_update(optimizer), torch.no_grad():
        assert optimizer.step(closure=lambda: p.square().sum().backward() or 7) == 7
    assert p.tolist() == [0.5, 0.5]
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        stale.backward()


def test_copy_of_the_optimizer_updates_its_own_parameters():
    p = nn.Parameter(torch.ones(1))
    optimizer = optim.SGD([p], lr=1.0)
    with use_native_update(optimizer):
        twin = copy.deepcopy(optimizer)
        (q,) = twin.param_groups[0]["params"]
        p.grad, q.grad = torch.ones(1), torch.ones(1)
        twin.step()
    assert (p.item(), q.item()) == (1.0, 0.0)


@pytest.mark.parametrize("fused", [False, True])
def test_grad_scaler_unscales_and_skips(fused):
    p = nn.Parameter(torch.ones(1))
    optimizer = optim.SGD([p], lr=0.25, fused=fused)
    scaler = torch.amp.GradScaler("cpu")
    with use_native_update(optimizer):
        for factor in (1.0, torch.inf, 1.0):
            optimizer.zero_grad()
            scaler.scale(p.sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    assert p.item() == 0.5


def test_earlier_scheduler_is_native_but_a_users_wrapper_is_kept():
    p = nn.Parameter(torch.ones(1))
    p.grad = torch.ones(1)
    optimizer = optim.SGD([p], lr=1.0)
    scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    with use_native_update(optimizer) as update:
        optimizer.step()
        scheduler.step()
    assert update.native_steps == 1
    optimizer.step = functools.wraps(optimizer.step)(lambda: "mine")
    with use_native_update(optimizer) as update:
        assert optimizer.step() == "mine"
    assert update.reason == "its step has been replaced"


def test_subclasses_and_function_modes_go_to_torch():
    assert compare(type("Mine", (optim.Adam,), {})).reason == "Mine has no native update"
    with torch.device("cpu"):
        assert compare(optim.Adam).torch_steps == 5


@pytest.mark.slow
def test_steps_do_not_load_the_compiler():
    script = """
import sys, torch
from manyhands._internal.torch_compat.compiler import adding_groups_without_compiler
from manyhands._internal.torch_compat.compiler import is_compiler_loaded
from manyhands.engine.patches.optimizer_step import use_native_update
p = torch.ones(2, requires_grad=True)
with adding_groups_without_compiler():
    optimizer = torch.optim.Adam([p])
with use_native_update(optimizer) as update:
    optimizer.zero_grad()
    p.sum().backward()
    optimizer.step()
sys.exit(is_compiler_loaded() or update.native_steps != 1)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=50)
