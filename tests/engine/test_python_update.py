"""An optimizer that is written in Python gives torch's results when its calls are replayed, or stays torch's."""

import concurrent.futures
import contextlib
import copy
import functools
import warnings

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import distributed as dist
from torch import nn, optim

import manyhands as mh
from manyhands.engine.patches.optimizer_step import NativeUpdate
from manyhands.engine.patches.python_update import deferral, program
from tests.engine.tape.programs import needs_library

pytestmark = needs_library

STEPS = 7


class Rule(optim.Optimizer):
    """Calls ``rule(parameter, state, step)`` for each parameter."""

    def __init__(self, parameters, rule):
        super().__init__(parameters, {"lr": 0.1})
        self.rule, self.count = rule, 0

    @torch.no_grad()
    def step(self, closure=None):
        with torch.enable_grad():
            loss = closure and closure()
        self.count += 1
        for p in self.param_groups[0]["params"]:
            if not (state := self.state[p]):
                state.update(m=torch.zeros_like(p), v=torch.ones_like(p), t=torch.zeros(()))
            self.rule(p, state, self.count)
        return loss


@pytest.fixture(autouse=True)
def runs(monkeypatch):
    """Replay whatever it gains, and list the runs of programs."""
    monkeypatch.setattr(deferral, "JUDGED_STEPS", 0)
    seen, original = [], program.UpdateProgram.set_numbers
    monkeypatch.setattr(program.UpdateProgram, "set_numbers", lambda *args: seen.append(original(*args)))
    return seen


def train(make, *, replays, take_step=lambda optimizer: optimizer.step()):
    torch.manual_seed(0)
    parameters = [nn.Parameter(torch.randn(shape)) for shape in [(33, 17), (33, 17), (), (5,), (2, 3, 2, 2)]]
    parameters[-1].data = parameters[-1].data.contiguous(memory_format=torch.channels_last)
    update = NativeUpdate(optimizer := make(parameters), replays=replays)
    with update.install():
        for _ in range(STEPS):
            for p in parameters:
                p.grad = torch.randn_like(p)
            take_step(optimizer)
    return [parameters, [p.grad for p in parameters], optimizer.state_dict()["state"]], update


def compare(make, *, is_exact=False, **options):
    expected, _ = train(make, replays=False, **options)
    actual, update = train(make, replays=True, **options)
    # Torch's square roots are MKL's, and its products and sums fuse in other places on other systems.
    torch.testing.assert_close(actual, expected, rtol=0 if is_exact else 1e-5, atol=0 if is_exact else 1e-6)
    return update


def lion(p, state, step):
    p.data.mul_(1 - 0.01 / step)
    p.add_(state["m"].clone().mul_(0.9).add(p.grad, alpha=0.1).sign_(), alpha=-0.1 / step)
    state["m"].mul_(0.99).add_(p.grad, alpha=0.01)


def keep_results(p, state, step):
    state["m"] = 0.9 * state["m"] + (1 - p.grad) ** 2
    state["v"] = torch.maximum(state["v"], 2 / (1 + state["m"]))
    p.data = p - state["m"] / state["v"] * 0.01


def normalize(p, state, step):
    change = p.grad.lerp_(state["m"].lerp_(p.grad, 0.05), 0.95) * 2
    state["alias"] = (change + 1).data
    p.sub_(change / change.norm().clamp(min=1e-3) * change.abs().max().item(), alpha=0.1)


def count_in_a_tensor(p, state, step):
    state["m"].add_(p.grad * state["t"])
    state["t"] += 1
    p.addcdiv_(state["m"], state["v"].add_(state["t"]), value=-0.1 / state["t"].item())


def branch(p, state, step):
    state["m"].add_(p.grad) if step % 3 else state["m"].zero_()
    p.copy_(p.lerp(state["m"] if step < 5 else p.grad, 0.3 if step < 6 else 0.7))


def overlap(p, state, step):
    first, second = (state["v"].flatten()[start:][:2] for start in (0, p.numel() > 2))
    first.mul_(0.5)
    second.add_(0.25)
    p.mul_(0.9).add_(p.data * p)


def use_old_signatures(p, state, step):
    with warnings.catch_warnings(action="ignore"):
        state["v"].mul_(0.9).addcmul_(0.1, p.grad, p.grad)
        p.data.add_(np.float64(-0.1) / step, p.grad / state["v"].sqrt())


def mark(p, state, step):
    change = p.grad * 0.1
    p.sub_(change, alpha=1 + hasattr(change, "is_marked"))
    change.is_marked = True


RULES = [lion, keep_results, normalize, count_in_a_tensor, branch, overlap, use_old_signatures, mark]


@pytest.mark.parametrize("rule", RULES)
def test_replayed_steps_equal_torchs(rule, runs):
    update = compare(functools.partial(Rule, rule=rule))
    assert (update.native_steps, update.reason) == (STEPS, "")
    assert runs


@pytest.mark.parametrize("foreach", [False, True])
@pytest.mark.parametrize("kind", [optim.Adamax, optim.NAdam, optim.RAdam, optim.ASGD, type("Mine", (optim.AdamW,), {})])
def test_torchs_other_optimizers_are_replayed(kind, foreach, runs):
    assert compare(functools.partial(kind, lr=0.01, weight_decay=0.1, foreach=foreach)).native_steps == STEPS
    assert runs


OPERATIONS = {
    "mul": lambda a, b, number: a * b,
    "add_": lambda a, b, number: a.add_(b),
    "scale_": lambda a, b, number: a.mul_(number),
    "rsub": lambda a, b, number: number - a,
    "copy_": lambda a, b, number: a.copy_(b),
    "out": lambda a, b, number: torch.maximum(a * number, a, out=b),
    "clone": lambda a, b, number: a.clone(),
    "clamp_": lambda a, b, number: a.clamp_(-1, number),
    "alias": lambda a, b, number: a.data,
    "read": lambda a, b, number: a.flip(()),
}


@given(st.lists(st.tuples(st.sampled_from(list(OPERATIONS)), st.integers(0, 9), st.integers(0, 9)), max_size=12))
def test_any_sequence_of_calls_has_torchs_bits(calls):
    def rule(p, state, step):
        values = [p, p.grad, state["m"], state["v"]]
        for name, a, b in calls:
            values.append(OPERATIONS[name](values[a % len(values)], values[b % len(values)], 0.5 + step * (a % 2) / 9))
        state["last"] = values[-1]
        for x in values[:4]:
            x.clamp_(-2, 2)

    assert compare(functools.partial(Rule, rule=rule), is_exact=True).reason == ""


def test_hooks_and_closures_see_computed_values():
    def take_step(optimizer):
        first = optimizer.param_groups[0]["params"][0]
        memory = first.detach().numpy()
        with optimizer.register_step_post_hook(lambda *_: first.grad.add_(float(memory[0, 0]))):
            assert optimizer.step(lambda: torch.overrides.has_torch_function([first]) or 3) == 3

    assert compare(functools.partial(Rule, rule=lion), take_step=take_step).native_steps == STEPS


def test_an_error_leaves_what_torch_would_have_written():
    def rule(p, state, step):
        keep_results(p, state, step)
        p.mul_(0.5).add_(p.grad if step < 4 or p.dim() else torch.ones(3))

    def take_step(optimizer):
        with pytest.raises(RuntimeError, match="broadcast") if optimizer.count >= 3 else contextlib.nullcontext():
            optimizer.step()

    compare(functools.partial(Rule, rule=rule), take_step=take_step)


def test_a_wrong_program_is_corrected_and_not_used_again(monkeypatch, caplog):
    monkeypatch.setitem(program.FORMULAS, "sign", lambda x: x * 2)
    assert "differs from torch's" in compare(functools.partial(Rule, rule=lion)).reason
    assert "has corrected that call" in caplog.text


def gather(p, state, step):
    p.mul_(0.9)
    if step > STEPS:
        dist.broadcast(p, 0)


def compile_later(p, state, step):
    (lion if step <= STEPS else torch.compile(lion))(p, state, step)


def use_a_thread(p, state, step):
    p.mul_(0.9)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        pool.submit(p.data.add_, 1.0).result(60)


def import_later(p, state, step):
    if step > STEPS:
        import an_extension_of_the_user  # noqa: F401


def write_through_numpy(p, state, step):
    memory = state["m"].numpy()
    state["m"].add_(p.grad)
    memory *= 0.5


def swap(p, state, step):
    torch.utils.swap_tensors(state["m"], state["m"] * 0.9 + p.grad)
    p.sub_(state["m"])


def export(p, state, step):
    torch.to_dlpack(state["m"] * 0.9)


def take_memory(p, state, step):
    p.sub_(state["m"].set_(state["m"] * 0.9 + p.grad))


@pytest.mark.parametrize(
    ("rule", "name"),
    [
        (swap, "uses swap_tensors"),
        (export, "uses _to_dlpack"),
        (take_memory, "uses take_memory"),
        (gather, "uses torch.distributed"),
        (compile_later, "uses compile"),
        (use_a_thread, "uses concurrent"),
        (import_later, "uses import_later"),
        (write_through_numpy, "calls numpy"),
        (functools.partial(lambda *args, array: lion(*args), array=np.ones(1)), "uses ndarray"),
    ],
)
def test_what_no_mode_would_see_leaves_the_steps_to_torch(rule, name, runs):
    assert compare(functools.partial(Rule, rule=rule), is_exact=True).reason == f"Rule is not replayed: it {name}"
    assert not runs


def test_an_optimizer_that_would_lose_goes_back_to_torch(monkeypatch):
    monkeypatch.setattr(deferral, "JUDGED_STEPS", 4)
    update = compare(functools.partial(Rule, rule=normalize))
    assert (update.native_steps, update.torch_steps) == (4, STEPS - 4)


def test_accelerate_replays_an_optimizer_with_a_schedule(runs):
    def fit(is_accelerated):
        torch.manual_seed(0)
        model, x = nn.Linear(300, 300), torch.randn(8, 300)
        schedule = optim.lr_scheduler.StepLR(optimizer := optim.Adamax(model.parameters()), 4)
        with mh.accelerate() if is_accelerated else contextlib.nullcontext() as acceleration:
            for _ in range(10):
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()
                schedule.step()
            return model.weight, acceleration and acceleration.report().native_updates

    weight, updates = fit(True)
    torch.testing.assert_close(weight, fit(False)[0])
    assert updates == 9
    assert runs


@pytest.mark.parametrize(
    "wrap",
    [
        lambda x: nn.Parameter(x).data,
        lambda x: torch.Tensor(x),
        lambda x: torch.autograd.Variable(x),
        lambda x: x.new(x),
        lambda x: copy.copy(x),
    ],
)
def test_a_constructor_gets_the_value_of_a_deferred_result(wrap):
    def rule(p, state, step):
        state["m"] = wrap(state["m"] * 0.5 + p.grad)
        p.sub_(state["m"])

    def train_model():
        torch.manual_seed(0)
        optimizer = Rule((model := nn.Linear(3, 3)).parameters(), rule)
        for _ in range(STEPS):
            model(torch.ones(3)).sum().backward()
            optimizer.step()
        return model.weight

    expected = train_model()
    with mh.accelerate() as handle:
        torch.testing.assert_close(train_model(), expected)
    assert handle.report().native_updates
