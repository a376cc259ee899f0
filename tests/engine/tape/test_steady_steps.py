"""Steps and stock modules that run by tables alone notice every change that their Python would."""

import contextlib
import copy
import gc
import itertools
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrize

import manyhands as mh
from manyhands._internal import comparison
from manyhands._internal.patching import wrap_module_call
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.tape.follow import steady, stock_calls
from manyhands.engine.tape.follow.stock_guards import STOCK_CLASSES
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay.outputs import SUPPLIED_STEPS
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_bypass import count_own_calls

pytestmark = needs_library

STEADY = 9


class Loop:
    def __init__(self):
        torch.manual_seed(0)
        inner = nn.Sequential(nn.Linear(6, 6), nn.LeakyReLU(0.1))
        self.model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), inner, nn.Dropout(0.5).eval(), nn.Linear(6, 3))
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.other = nn.PReLU()
        self.draw = lambda: torch.randn(5, 4)
        self.stack, self.seen = contextlib.ExitStack(), []

    def train(self, label=1):
        self.optimizer.zero_grad()
        y = self.model(self.draw())
        loss = F.cross_entropy(y, torch.full((5,), label))
        loss.backward()
        self.optimizer.step()
        return y.detach(), loss.detach()

    def train_inside(self):
        """Call the model on a new input, on a result, and without gradients, all in the middle of a step."""
        self.optimizer.zero_grad()
        gate = self.other(torch.ones(4))
        y = self.model(x := self.draw()) * self.model(x * gate)
        with torch.no_grad():
            target = self.model(x)
        F.mse_loss(y, target.to(y.dtype)).backward()
        self.optimizer.step()
        return y.detach(), target

    def train_in_regions(self):
        self.optimizer.zero_grad()
        gate = Reverse.apply(self.other(torch.ones(4)))
        y = self.model(self.draw() * gate)
        y.backward(torch.ones_like(y))
        self.optimizer.step()
        return y.detach()

    def act(self):
        with torch.no_grad():
            y = self.model(self.draw())
        return y, y.stride(), y.requires_grad, y.is_inference()

    def infer(self):
        with torch.inference_mode():
            return self.act()

    def patch(self, owner, name, value):
        self.stack.enter_context(pytest.MonkeyPatch.context()).setattr(owner, name, value, raising=False)

    def double(self, owner, name):
        original = getattr(owner, name)
        self.patch(owner, name, lambda *args, **kwargs: 2 * original(*args, **kwargs))


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(stock_calls, "FIRST_RECORDING", 2)


def list_python_calls(function):
    names = []
    sys.setprofile(lambda frame, event, _: names.append(frame.f_code.co_qualname) if event == "call" else None)
    try:
        function()
    finally:
        sys.setprofile(None)
    return names


def doubled(module, args, y):
    return 2 * y


OF_MODULES = {
    "nothing": lambda x: None,
    "attribute": lambda x: setattr(x.model[2][1], "negative_slope", 0.5),
    "mode": lambda x: x.model.train(),
    "layer": lambda x: x.model.__setitem__(1, nn.ReLU()),
    "appended layer": lambda x: x.model[2].append(nn.Sigmoid()),
    "deleted layer": lambda x: x.model.__delitem__(1),
    "class": lambda x: setattr(x.model[1], "__class__", nn.Sigmoid),
    "own forward": lambda x: setattr(x.model[1], "forward", torch.sin),
    "class's forward": lambda x: x.double(nn.Tanh, "forward"),
    "base's call": lambda x: x.double(nn.Module, "__call__"),
    "property": lambda x: x.patch(nn.Linear, "bias", property(lambda _: None)),
    "F.linear": lambda x: x.double(F, "linear"),
    "torch.tanh": lambda x: x.double(torch, "tanh"),
    "hook": lambda x: x.model[2][0].register_forward_hook(doubled),
    "hook that reads": lambda x: x.model.register_forward_pre_hook(lambda *_: x.seen.append(1)),
    "global hook": lambda x: x.stack.enter_context(nn.modules.module.register_module_forward_hook(doubled)),
    "wrapper": lambda x: x.stack.enter_context(wrap_module_call(x.model[1], lambda call, y: 2 * call(y))),
    "parametrization": lambda x: parametrize.register_parametrization(x.model[0], "weight", nn.Sigmoid()),
    "parameter": lambda x: setattr(x.model[0], "bias", nn.Parameter(torch.ones(6))),
    "data": lambda x: setattr(x.model[0].bias, "data", torch.ones(6)),
    "strides": lambda x: setattr(x.model[2][0].weight, "data", x.model[2][0].weight.data.T),
    "numpy": lambda x: x.model[0].bias.detach().numpy().fill(1),
    "shared memory": lambda x: x.model.share_memory(),
    "copied": lambda x: setattr(x, "model", copy.deepcopy(x.model)),
    "transposed input": lambda x: setattr(x, "draw", lambda: torch.randn(4, 5).T),
    "input with an offset": lambda x: setattr(x, "draw", lambda: torch.randn(6, 4)[1:]),
    "input with gradients": lambda x: setattr(x, "draw", lambda: torch.randn(5, 4, requires_grad=True)),
    "autocast": lambda x: x.stack.enter_context(torch.autocast("cpu", cache_enabled=False)),
}
OF_TRAINING = {
    "frozen": lambda x: x.model[0].requires_grad_(False),
    "gradient hook": lambda x: x.model[0].bias.register_hook(torch.neg),
    "kept gradient": lambda x: x.seen.append(x.model[0].bias.grad),
    "accumulated": lambda x: x.patch(x.optimizer, "zero_grad", lambda: None),
    "rate": lambda x: x.optimizer.param_groups[0].update(lr=0.1),
    "rate as a tensor": lambda x: x.optimizer.param_groups[0].update(lr=torch.tensor(0.1)),
    "fewer parameters": lambda x: x.optimizer.param_groups[0]["params"].pop(),
    "group": lambda x: x.optimizer.add_param_group({"params": x.optimizer.param_groups[0]["params"].pop(), "lr": 0.1}),
    "cleared state": lambda x: x.optimizer.state.clear(),
    "replaced state": lambda x: x.optimizer.state[x.model[0].bias].update(exp_avg=torch.ones(6)),
    "loaded state": lambda x: x.optimizer.load_state_dict(copy.deepcopy(x.optimizer.state_dict())),
    "step hook": lambda x: x.optimizer.register_step_post_hook(lambda *_: x.seen.append(1)),
    "class's step": lambda x: x.patch(torch.optim.Adam, "step", lambda _: None),
}


@pytest.mark.parametrize(
    ("way", "change"),
    [
        # Inside a step, the same guards watch the modules with and without regions.
        *zip(itertools.cycle(("train_inside", "train_in_regions")), OF_MODULES),
        *(("act", x) for x in OF_MODULES),
        *(("train", x) for x in OF_MODULES | OF_TRAINING),
        ("infer", "data"),
    ],
)
def test_a_change_after_python_has_been_skipped_has_its_effect(way, change):
    def run(accelerates):
        loop = Loop()
        step = getattr(loop, way)
        if way == "train_in_regions":
            loop.stack.enter_context(without_budget())
        with without_periodic_checks(), mh.accelerate() if accelerates else contextlib.nullcontext(), loop.stack:
            results = [step() for _ in range(STEADY)]
            assert ("Linear.forward" in list_python_calls(step)) is not accelerates
            (OF_MODULES | OF_TRAINING)[change](loop)
            results += [step() for _ in range(1 if change == "autocast" else STEADY)]
        return results, loop.seen, loop.model.state_dict(), torch.rand(1)

    copy.deepcopy(Loop().model)  # which leaves an attribute in each class
    tolerance = 1e-2 if change == "autocast" else 2e-5  # bfloat16; twenty steps of float32
    torch.testing.assert_close(run(True), run(False), rtol=2e-4, atol=tolerance)


@pytest.mark.parametrize("way", ["train_inside", "train_in_regions"])
def test_python_is_skipped_with_dropout_and_changing_sizes(way):
    def run(accelerates):
        loop, rows = Loop(), itertools.count(7)
        loop.model.train()
        loop.draw, step = lambda: torch.randn(next(rows), 4), getattr(loop, way)
        with without_budget(), without_periodic_checks(), mh.accelerate() if accelerates else contextlib.nullcontext():
            results = [step() for _ in range(2 * STEADY)]
            assert ("Dropout.forward" in list_python_calls(step)) is not accelerates
        return results, torch.rand(1)

    torch.testing.assert_close(run(True), run(False), rtol=2e-4, atol=2e-5)


@pytest.mark.parametrize("way", ["train", "train_inside", "train_in_regions"])
def test_an_error_in_skipped_layers_leaves_their_draws_to_torch(way, monkeypatch):
    errors, plan = [], Tape._plan_pause

    def fail():
        if errors:
            raise errors.pop()

    def run(context):
        loop = Loop()
        loop.model.train()
        with without_budget(), context():
            results = [getattr(loop, way)() for _ in range(STEADY)]
            errors.append(RuntimeError("out of memory"))
            return results + [getattr(loop, way)() for _ in range(2)], torch.rand(1)

    monkeypatch.setattr(Tape, "_plan_pause", lambda *args: [*plan(*args), w.call(fail)])
    ours = run(mh.accelerate)
    assert not errors
    torch.testing.assert_close(ours, run(contextlib.nullcontext), rtol=2e-4, atol=2e-5)


@pytest.mark.parametrize("is_stock", [False, True])
def test_an_interrupted_draw_is_taken_back_at_once_and_never_later(is_stock, monkeypatch):
    errors, plan = [], Tape._plan_pause

    def fail():
        if errors:
            raise errors.pop()

    monkeypatch.setattr(Tape, "_plan_pause", lambda *args: [*plan(*args), w.call(fail)])
    first, x = nn.Linear(4, 4), torch.randn(5, 4)
    rest = nn.Sequential(nn.Dropout(), nn.Linear(4, 4)) if is_stock else F.dropout
    with without_budget(), mh.accelerate():
        for _ in range(STEADY):
            rest(first(x)).sum().backward()
        hidden, state = first(x), torch.get_rng_state()
        errors.append(KeyboardInterrupt())
        with pytest.raises(KeyboardInterrupt):
            rest(hidden)
        ours = [torch.rand(3)]
        with torch.autocast("cpu"):  # which ends the replay
            ours += rest(hidden), torch.rand(3)
    torch.set_rng_state(state)
    hidden = first(x)
    with torch.autocast("cpu"):
        torch.testing.assert_close(ours, [torch.rand(3), rest(hidden), torch.rand(3)])


OF_IMAGES = {
    "transposed": lambda x: setattr(x, "draw", lambda: torch.randn(5, 2, 2).mT),
    "flat": lambda x: setattr(x, "draw", lambda: torch.randn(5, 4)),
    "with gradients": lambda x: setattr(x, "draw", lambda: x.other(torch.randn(5, 2, 2))),
    "a leaf": lambda x: setattr(x, "draw", lambda: torch.randn(5, 2, 2, requires_grad=True)),
    "too few dims": lambda x: setattr(x, "draw", lambda: torch.randn(4)),
    "other dims": lambda x: setattr(x.model[0], "start_dim", 0),
    "hook": lambda x: x.model[0].register_forward_hook(doubled),
}


@pytest.mark.parametrize("way", ["train", "act"])
@pytest.mark.parametrize("change", OF_IMAGES)
def test_python_is_skipped_in_a_model_that_flattens_its_input(way, change):
    def run(accelerates):
        loop = Loop()
        loop.model.insert(0, nn.Flatten())
        loop.draw, step, message = lambda: torch.randn(5, 2, 2), getattr(loop, way), ""
        with without_periodic_checks(), mh.accelerate() if accelerates else contextlib.nullcontext():
            results = [step() for _ in range(STEADY)]
            assert ("Linear.forward" in list_python_calls(step)) is not accelerates
            OF_IMAGES[change](loop)
            try:
                results += [step() for _ in range(STEADY)]
            except (IndexError, RuntimeError) as error:
                message = str(error)
        return message, results, loop.other.weight.grad

    ours, plain = run(True), run(False)
    assert ours[0] == plain[0]
    torch.testing.assert_close(ours[1:], plain[1:], rtol=2e-4, atol=2e-5)


def test_the_update_after_a_closure_needs_no_python_and_sees_what_that_changes():
    def run(context):
        loop = Loop()

        def closure():
            loop.optimizer.zero_grad()
            loop.optimizer.param_groups[0]["lr"] *= 0.5
            (loss := loop.model(loop.draw()).square().mean()).backward()
            return loss

        with context():
            losses = [loop.optimizer.step(closure) for _ in range(STEADY)]
            assert "NativeUpdate._update" not in list_python_calls(lambda: loop.optimizer.step(closure))
        return losses, loop.model.state_dict()

    torch.testing.assert_close(run(mh.accelerate), run(contextlib.nullcontext))


def test_the_kept_results_of_many_steps_are_independent():
    def run(context):
        loop, kept = Loop(), []
        with context():
            for _ in range(2 * SUPPLIED_STEPS + 1):
                kept += (y := loop.model(loop.draw())), y.square().mean()
                kept[-1].backward()
        kept[-1].detach().zero_()
        for loss in kept[1::2]:
            with pytest.raises(RuntimeError, match="a second time"):
                loss.backward()
        total = sum(n * loss for n, loss in enumerate(kept[1::2]))
        return kept, [x.untyped_storage().nbytes() for x in kept[::2]], torch.autograd.grad(total, kept[1::2])

    torch.testing.assert_close(run(mh.accelerate), run(contextlib.nullcontext))


def test_a_new_rate_counts_although_the_defaults_lack_it():
    loop = Loop()
    del loop.optimizer.defaults["lr"]
    with mh.accelerate(loop.model, loop.optimizer):
        for _ in range(STEADY):
            loop.train()
        before = copy.deepcopy(loop.model.state_dict())
        loop.optimizer.param_groups[0]["lr"] = 0.0
        loop.train()
    torch.testing.assert_close(loop.model.state_dict(), before, rtol=0, atol=0)


ARGUMENTS = {nn.Linear: (4, 4), nn.Conv1d: (4, 4, 3), nn.Conv2d: (4, 4, 3), nn.GroupNorm: (2, 4), nn.LayerNorm: (4,)}
ARGUMENTS |= dict.fromkeys((nn.Softmax, nn.LogSoftmax, nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d), (2,))


@pytest.mark.parametrize("kind", sorted(STOCK_CLASSES, key=str))
def test_each_stock_class_gives_torchs_results_gradients_and_draws(kind):
    def run(context):
        torch.manual_seed(0)
        model, seen = nn.Sequential(nn.Linear(4, 4), kind(*ARGUMENTS.get(kind, ())), nn.Tanh()), []
        with without_periodic_checks(), context():
            for x in torch.randn(STEADY, 2, *[4] * (2 if kind is nn.Conv1d else 3)):
                model.zero_grad()
                model(x).square().mean().backward()
                with torch.no_grad():
                    seen += [y := model(x), y.stride(), model[0].weight.grad.clone()]
        return seen, torch.rand(1)

    torch.testing.assert_close(run(mh.accelerate), run(contextlib.nullcontext))


@pytest.mark.parametrize("way", ["act", "train_inside"])
def test_python_is_skipped_in_layers_whose_numbers_are_numpys(way):
    """Gym's spaces give their sizes so."""

    def run(accelerates):
        loop, (four, six) = Loop(), np.array([4, 6])
        loop.model = nn.Sequential(nn.Linear(four, six), nn.LayerNorm([six]), nn.LeakyReLU(np.float32(0.25)))
        step = getattr(loop, way)
        with without_periodic_checks(), mh.accelerate() if accelerates else contextlib.nullcontext():
            results = [step() for _ in range(STEADY)]
            assert ("Linear.forward" in list_python_calls(step)) is not accelerates
            loop.model[2].negative_slope = np.float32(0.5)
            return results + [step() for _ in range(STEADY)]

    torch.testing.assert_close(run(True), run(False))


@pytest.mark.parametrize(("way", "count"), [("train", 1), ("train_in_regions", 2)])
def test_tables_leave_the_counts_and_bits_that_python_does(way, count, monkeypatch):
    def run():
        loop = Loop()
        with mh.accelerate(loop.model, loop.other, loop.optimizer) as acceleration:
            for _ in range(40):
                getattr(loop, way)()
            own = acceleration._follower
            store = own.store
            parts = (
                own,
                store,
                *store.steady,
                own.early,
                own.grad_buffers,
                own.statistics,
                store.decisions,
                *(arenas.forward for arenas in store._arenas.values()),
            )
            clocks = "charged_s", "first_s", "last_s"
            counts = [
                {name: x for name, x in vars(part).items() if isinstance(x, int | float) and name not in clocks}
                for part in (*parts, *store._starts.values())
            ]
            return len(store.openers), counts, [p.tolist() for p in loop.model.parameters()]

    monkeypatch.setenv("MANYHANDS_RECORD", "always")
    openers, *by_tables = run()
    monkeypatch.setattr(steady, "MAX_OPENERS", 0)
    assert (openers, run()) == (count, (0, *by_tables))


def test_an_evaluation_that_disagrees_with_torch_is_never_used_again(monkeypatch):
    loop = Loop()
    with mh.accelerate(loop.model) as acceleration:
        for _ in range(2):
            loop.act()
        monkeypatch.setattr(comparison, "describe_difference", lambda *_, **__: "wrong")
        loop.act()
        monkeypatch.undo()
        for _ in range(20):
            loop.act()
    assert not acceleration.report().native_evaluations


def test_threads_that_act_at_once_get_their_own_results():
    model, states = Loop().model.requires_grad_(False), torch.randn(400, 1, 4)
    expected = model(states)
    act = torch.no_grad()(lambda: torch.stack([model(x) for x in states]))
    with mh.accelerate(model) as acceleration, ThreadPoolExecutor(1) as pool:
        act()
        other = pool.submit(act)
        torch.testing.assert_close([act(), other.result()], [expected] * 2)
    assert acceleration.report().native_evaluations > 700


def test_tables_keep_no_model_alive():
    with without_budget(), mh.accelerate():
        loop = Loop()
        for _ in range(STEADY):
            loop.train()
            loop.act()
            loop.train_inside()
            loop.train_in_regions()
        references = list(map(weakref.ref, (loop.model, loop.optimizer, *loop.model.parameters())))
        del loop
        assert [reference() for reference in references] == [None] * len(references)


@pytest.mark.wide
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("steps", [500, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.extra])])
def test_steps_with_errors_and_interrupts_leak_nothing(steps):
    loop = Loop()

    def interrupt(frame, event, _):
        if event == "call" and frame.f_code.co_name in ("hand_over", "__hash__"):  # which tables call
            raise KeyboardInterrupt

    def run(count):
        for step in range(count):
            if step % 500 == 0:
                with pytest.raises(KeyboardInterrupt):
                    sys.setprofile(interrupt) or loop.train()
            elif step % 100 == 50:
                with pytest.raises(IndexError):
                    loop.train(label=3)
            loop.train()
            loop.act()
            if step % 4 == 0:
                loop.train_in_regions()
        gc.collect()
        return sys.getrefcount(loop.model[0].weight), len(gc.get_objects()), sys.getallocatedblocks()

    with (
        without_budget(),
        mh.accelerate(loop.model, loop.other, loop.optimizer) as acceleration,
    ):
        before, after = run(1000), run(steps)
    assert acceleration.report().native_steps > steps
    assert after[0] == before[0]
    assert max(b - a for a, b in zip(before, after, strict=True)) < 400 + steps / 50  # Python's caches fill slowly


def test_the_design_shows_the_tables_of_its_example():
    if not (page := Path(__file__).parents[3] / "docs/design.md").exists():
        pytest.skip("needs a clone")
    model = nn.Sequential(nn.Linear(20, 64), nn.Tanh(), nn.Linear(64, 3, bias=False))
    with mh.accelerate(model) as acceleration:
        F.cross_entropy(model(torch.randn(32, 20)), torch.randint(3, (32,))).backward()
        printed = acceleration.format_tables()
    shown = page.read_text(encoding="utf-8").partition("## Tables")[2].split("```")[1].removeprefix("text")
    assert [part for part in shown.split("…") if part.strip() not in printed] == []


@pytest.mark.slow
def test_a_stock_module_still_compiles_as_one_graph_under_a_mode():
    loop, x = Loop(), torch.randn(5, 4)
    with mh.accelerate(loop.model), torch.no_grad():
        expected = [loop.model(x) for _ in range(STEADY)][-1]
        with torch.device("cpu"):
            torch.testing.assert_close(torch.compile(loop.model, backend="eager", fullgraph=True)(x), expected)


def test_a_removed_hook_and_a_kept_result_leave_a_step_on_its_shortest_path():
    model, x = torch.nn.Linear(4, 4), torch.ones(2, 4)
    model.weight.register_hook(print).remove()

    def take_step():
        model.zero_grad()
        (kept := model(x)).sum().backward()
        return kept

    with mh.accelerate(model):
        for _ in range(20):
            take_step()
        calls = count_own_calls(take_step)
    assert not calls.keys() & {"TapeReplay.run_backward", "_get_function_attribute"}
