"""A script cannot tell the engine by what all threads share, by its signals, or by looking at torch."""

import contextlib
import functools
import gc
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from benchmarks.engine.shortcuts import CASES
from manyhands import cli
from manyhands._internal import draws, shortcuts, torch_patches
from manyhands._internal.signal_errors import unless_signaled
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.tape.defer import placeholders
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.match.tape import Tape
from tests.engine.tape.databases import without_budget
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import STEPS, assert_as_torch, build_model, plain
from tests.test_documentation import ROOT

pytestmark = needs_library


def after_each_run(function):
    """Call a function whenever a program has run a part, as another thread or a signal's handler might."""
    plan = Tape._plan_run
    return mock.patch.object(Tape, "_plan_run", lambda *args: w.do(plan(*args), w.call(function)))


@pytest.mark.parametrize("retains", [False, True])
def test_no_random_number_is_given_out_twice(retains):
    model, seen = nn.Linear(8, 8), []

    def draw_on_another_thread():
        (thread := threading.Thread(target=lambda: seen.append(torch.rand(8)))).start()
        thread.join(30)

    with without_budget(), after_each_run(draw_on_another_thread), mh.accelerate(model) as acceleration:
        for _ in range(12):
            h = F.dropout(model(torch.ones(8)))
            seen.append(noise := torch.rand_like(h))
            model(h + noise).sum().backward(retain_graph=retains)
    assert acceleration.report().native_steps >= 6
    assert len(torch.cat(seen).unique()) == 8 * len(seen)


def test_every_listed_operator_that_draws_takes_a_generator():
    names = [prefix + name + suffix for name in deferrable.IMMEDIATE for prefix in ("", "_") for suffix in ("", "_")]
    packets = [getattr(torch.ops.aten, name) for name in names if hasattr(torch.ops.aten, name)]
    overloads = [getattr(packet, name) for packet in packets for name in packet.overloads() if "out" not in name]
    seeded = [x for x in overloads if torch.Tag.nondeterministic_seeded in x.tags]
    assert len(seeded) > 20
    assert [x for x in seeded if draws.find_seeded_overload(x) is None] == []


def stop(kind, *_):
    raise kind


def stop_and_leave(number, frame):
    signal.signal(number, signal.SIG_IGN)
    raise RuntimeError


def stop_without_arguments(number, frame):
    del number, frame
    raise ValueError


HANDLERS = {
    TimeoutError: functools.partial(stop, TimeoutError),
    RuntimeError: stop_and_leave,
    ValueError: stop_without_arguments,
}


@contextlib.contextmanager
def handling(kind):
    earlier = signal.signal(signal.SIGINT, HANDLERS[kind])
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, earlier)


@pytest.mark.parametrize("kind", HANDLERS)
@pytest.mark.parametrize("retains", [False, True])
def test_the_error_of_a_signals_handler_reaches_the_script_from_any_run_of_a_program(kind, retains):
    for due in range(14):
        runs, model = iter(range(999)), build_model()

        def send(runs=runs, due=due):
            if next(runs) == due:
                signal.raise_signal(signal.SIGINT)

        def train(model=model):
            for _ in range(8):
                model.zero_grad()
                model(torch.randn(4, 9)).sum().backward(retain_graph=retains)

        with without_budget(), handling(kind), after_each_run(send), mh.accelerate(model), pytest.raises(kind):
            train()


def test_an_ordinary_error_is_still_caught():
    with handling(ValueError):
        try:
            stop(ValueError, 2, None)
        except ValueError:
            assert unless_signaled(ValueError) == (ValueError,)


def test_the_heap_is_not_searched():
    (thread := threading.Thread(target=(done := threading.Event()).wait)).start()
    try:
        with without_budget(), mock.patch.object(gc, "get_objects", side_effect=AssertionError):
            report = assert_as_torch(lambda *args: plain(*args).backward(retain_graph=True))
    finally:
        done.set()
        thread.join()
    assert report.native_steps == STEPS


@pytest.mark.parametrize("steps", [0, 4])
def test_parameters_can_be_swapped_after_a_call_without_a_backward_pass(steps):
    model, x = nn.Linear(4, 2), torch.ones(4)
    with mh.accelerate():
        for _ in range(steps):
            model(x).sum().backward()
        model(x)
        torch.utils.swap_tensors(model.weight, nn.Parameter(torch.zeros(2, 4)))
        (y := model(x)).sum().backward()
    assert torch.equal(y, model.bias)
    assert torch.equal(model.weight.grad, torch.ones(2, 4))


@pytest.mark.parametrize("steps", [0, 4])
def test_torchs_test_case_finds_no_mode_left_behind(steps):
    model, x = nn.Linear(4, 2), torch.ones(4)
    with mh.accelerate():
        for _ in range(steps):
            model(x).sum().backward()
        y = model(x)
        assert torch._C._len_torch_function_stack() == torch._C._len_torch_dispatch_stack() == 0
        assert not torch.overrides.has_torch_function([x])
    assert torch.equal(y, model(x))


def can_be_sent(owner, name):
    with contextlib.suppress(pickle.PicklingError, TypeError, AttributeError):
        return pickle.loads(pickle.dumps(getattr(owner, name))) is getattr(owner, name)
    return False


def test_a_patched_function_is_pickled_by_its_name():
    with mh.accelerate():
        broken = [(x.owner, x.name) for x in torch_patches._state.chains if not can_be_sent(x.owner, x.name)]
        assert can_be_sent(torch.Tensor, "__new__")
    assert [name for owner, name in broken if not name.startswith("_") and can_be_sent(owner, name)] == []


@pytest.mark.parametrize("name", ["all", *shortcuts.SHORTCUTS])
def test_a_training_is_native_without_any_one_shortcut(name, monkeypatch):
    monkeypatch.setenv(shortcuts.VARIABLE, name)
    report = assert_as_torch(plain)
    assert (report.native_steps, report.native_updates) == (STEPS, 0 if name in ("all", "updates") else STEPS)


def test_each_shortcut_has_a_switch_a_program_and_a_line_in_the_manual():
    paths = set((ROOT / "src").rglob("*.py")) - {ROOT / "src/manyhands/_internal/shortcuts.py"}
    source = "".join(text for path in paths if re.search("abled|run_pass", text := path.read_text(encoding="utf-8")))
    manual = (ROOT / "docs/engine.md").read_text(encoding="utf-8")
    assert [name for name in shortcuts.SHORTCUTS if f'"{name}"' not in source or f"| `{name}` |" not in manual] == []
    assert list(CASES) == list(shortcuts.SHORTCUTS)


def test_an_unknown_shortcut_is_bad_input_and_no_option_outlasts_its_command(capsys, monkeypatch):
    monkeypatch.setenv(shortcuts.VARIABLE, "")
    before = dict(os.environ)
    assert cli.main(["accelerate", "--cuda-as-cpu", "--disable", "fusion,fushion", __file__]) == 2
    assert "There is no shortcut fushion" in capsys.readouterr().err
    assert os.environ == before


@pytest.mark.parametrize("calls", [0, 4])
def test_a_view_whose_base_has_changed_is_read_without_gradients(calls):
    model, flat = nn.Linear(4, 2), torch.ones(8, requires_grad=True)
    x = flat.split(4)[0]  # as FullyShardedDataParallel makes them
    with without_budget(), mh.accelerate(), torch.no_grad():
        for _ in range(calls):
            model(x)
        flat.add_(1)
        y = model(x)
    torch.testing.assert_close(y, model(torch.full((4,), 2.0)))


def test_a_signal_right_after_the_placeholders_handler_is_registered_breaks_no_later_step():
    placeholders.handle_deferred_operators(placeholders._run_operator)
    placeholders.handle_deferred_operators.cache_clear()  # as if it had not returned
    placeholders.handle_deferred_operators(placeholders._run_operator)
    with pytest.raises(RuntimeError, match="has no value"):
        placeholders.make_deferred_tensor((2,), (1,), torch.float32, error="").sin()


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
@pytest.mark.parametrize("stride", [50, pytest.param(1, marks=pytest.mark.extra)], ids=["sample", "all"])
def test_a_training_goes_on_after_an_interruption_in_any_function(stride):
    words = [sys.executable, "-m", "tests.interruptions", str(stride)]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=1700)
    assert done.returncode == 0, done.stderr
