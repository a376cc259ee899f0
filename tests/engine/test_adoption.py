"""``mh.accelerate()`` without arguments finds models and optimizers, lets go of them, and reports on them."""

import copy
import dataclasses
import gc
import inspect
import json
import os
import pickle
import signal
import traceback
import warnings
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.torch_patches import list_patched
from manyhands.engine import acceleration as report_building
from manyhands.engine import adoption
from manyhands.engine.kernels.bindings import walker
from manyhands.engine.kernels.bindings.kernels import kernel_clock
from manyhands.engine.tape.compile import torch_calls
from manyhands.engine.tape.defer.bounds import MAX_DEAD_NODES
from manyhands.engine.tape.policy import decisions, ledger
from tests.engine.tape.programs import needs_library

pytestmark = needs_library

STEPS = 12


def build_model():
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3))


def fit(model, parameters=None, *, steps=STEPS, order="zero first", dtype=torch.float32, each=False):
    parameters = list(parameters or model.parameters())
    optimizers = [torch.optim.SGD(x, 0.1, momentum=0.5) for x in ([[p] for p in parameters] if each else [parameters])]
    schedules = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in optimizers]

    def zero(now):
        for optimizer in optimizers * (order == now):
            optimizer.zero_grad()

    for _ in range(steps):
        zero("zero first")
        loss = F.cross_entropy(model(torch.randn(6, 8, dtype=dtype)), torch.randint(3, (6,)))
        zero("zero late")
        loss.backward()
        for x in optimizers + schedules:
            x.step()
        zero("zero last")
    return parameters


def assert_as_torch(script):
    torch.manual_seed(0)
    expected = script()
    torch.manual_seed(0)
    with mh.accelerate() as acceleration:
        actual = script()
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5)  # a dozen steps of float32
    return acceleration.report()


@pytest.mark.parametrize(("each", "optimizers"), [(False, 1), (True, 6)])
def test_models_and_optimizers_are_found_as_they_appear(each, optimizers):
    report = assert_as_torch(lambda: fit(build_model(), each=each))
    assert (report.native_steps, report.recorded_steps, report.torch_steps) == (STEPS, 1, {})
    assert report.native_updates == optimizers * (STEPS - 1)


class OwnCall(nn.Linear):
    def __call__(self, x):
        return self.forward(x).tanh()

    def modules(self):
        raise AssertionError


@pytest.mark.parametrize("order", ["zero first", "zero late", "zero last"])
@pytest.mark.parametrize("each", [False, True])
def test_steps_that_call_no_module_are_found_through_the_optimizer(order, each):
    report = assert_as_torch(lambda: fit(OwnCall(8, 3), order=order, each=each))
    assert report.native_steps >= STEPS - 3
    assert report.native_steps + sum(report.torch_steps.values()) == STEPS - 1  # the first reveals the optimizer


def test_a_named_model_brings_only_its_own_optimizers():
    model = build_model()
    with mh.accelerate(model) as acceleration:
        fit(build_model())
        fit(model)
    assert (acceleration.report().native_steps, acceleration.report().native_updates) == (STEPS, STEPS - 1)


@pytest.mark.parametrize("build", [build_model, lambda: OwnCall(8, 3)])
def test_each_fold_is_freed_while_another_model_keeps_its_program(build):
    torch.optim.SGD(build().parameters()).zero_grad()  # torch's first optimizer leaves a reference cycle
    with mh.accelerate() as acceleration:
        fit(lasting := build_model(), steps=60)
        for _ in range(3):
            weight = fit(build())[0]
            references = [weakref.ref(x.untyped_storage()) for x in (weight, weight.grad)]
            del weight
            assert [reference() for reference in references] == [None, None]
        fit(lasting)
    assert acceleration.report().programs == 1 + (build is not build_model)


class Hooked(nn.Sequential):
    def __init__(self, *, hooks_weight):
        super().__init__(nn.Unflatten(1, (2, 2, 2)), nn.Conv2d(2, 3, 2), nn.Flatten())
        self[1].weight.register_hook(self.watch) if hooks_weight else self[1].register_forward_hook(self.watch)

    def watch(self, *_):
        pass


@pytest.mark.parametrize(("hooks_weight", "later_models"), [(False, 0), (True, 6)])
def test_a_model_to_which_its_hooks_refer_is_freed(hooks_weight, later_models):
    with mh.accelerate():
        fit(model := Hooked(hooks_weight=hooks_weight))
        reference = weakref.ref(model)
        del model
        for _ in range(later_models):
            fit(build_model())
        gc.collect()
        assert reference() is None


class Doubling(torch.optim.SGD):
    def step(self):
        super().step()
        super().step()


def wrap_by_attributes(model, optimizer):
    vars(wrapper := object.__new__(Doubling)).update(vars(optimizer))
    return model, wrapper.step


def swap_class(model, optimizer):
    optimizer.__class__ = Doubling
    return model, optimizer.step


def copy_with_method(model, optimizer):
    return copy.deepcopy((model, optimizer.step))


@pytest.mark.parametrize("change", [wrap_by_attributes, swap_class, copy_with_method, lambda m, x: (m, x.step)])
def test_an_optimizer_may_be_wrapped_or_copied_after_it_was_found(change):
    def script():
        model = build_model()
        step = torch.optim.SGD(model.parameters(), 0.1).step
        for number in range(5):
            model, step = change(model, step.__self__) if number == 2 else (model, step)
            model(torch.randn(4, 8)).square().mean().backward()
            step()
        return list(model.parameters())

    assert_as_torch(script)


def test_a_wrapper_of_the_backward_pass_sees_each(monkeypatch):
    calls, backward = [], torch.autograd.backward
    monkeypatch.setattr(torch.autograd, "backward", lambda *args, **kwargs: calls.append(backward(*args, **kwargs)))
    assert assert_as_torch(lambda: fit(build_model())).torch_steps == {"torch.autograd.backward was replaced": STEPS}
    assert len(calls) == 2 * STEPS


@pytest.mark.wide
def test_models_of_one_step_soon_stop_being_logged_but_one_that_lasts_is_replayed(monkeypatch):
    monkeypatch.setattr(decisions, "BUDGET_S", 0.1)
    with mh.accelerate() as acceleration:
        for _ in range(60):
            fit(build_model(), steps=1)
        before = acceleration.report().native_steps
        assert before < 30
        fit(build_model(), steps=200)
    assert acceleration.report().native_steps > before + 100


def test_closing_restores_torch_and_all_objects():
    gc.collect()
    patched, model = list_patched(), build_model()
    optimizer = torch.optim.Adam(model.parameters())
    state = set(vars(model)), set(vars(optimizer))
    with mh.accelerate() as acceleration:
        assert mh.accelerate() is acceleration
        model(torch.ones(2, 8)).sum().backward()
        optimizer.step()
        assert b"manyhands" not in pickle.dumps([model, optimizer, copy.deepcopy(optimizer)])
    assert (list_patched(), (set(vars(model)), set(vars(optimizer)))) == (patched, state)


def test_a_call_with_arguments_shares_the_report_and_ends_nothing():
    with mh.accelerate() as outer:
        with mh.accelerate(model := build_model()) as inner:
            fit(model)
        fit(model)
    assert inner.report().native_steps == outer.report().native_steps == 2 * STEPS


@pytest.mark.parametrize("when", ["all, before", "named, before", "all, after", "named, after"])
def test_a_worker_sees_each_backward_pass_of_an_accelerated_model(when, monkeypatch):
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    objects = (model, optimizer) * when.startswith("named")
    acceleration = mh.accelerate(*objects) if when.endswith("before") else None
    with mh.join() as worker:
        worker.prepare(model, optimizer)
        passes, backward = [], worker.coordinator.backward
        monkeypatch.setattr(worker.coordinator, "backward", lambda *args: passes.append(backward(*args)))
        with acceleration or mh.accelerate(*objects) as acceleration:
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.ones(2, 8)).mean().backward()
                optimizer.step()
    assert (len(passes), acceleration.report().native_steps) == (3, 0)


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("has_stem", [False, True])
@pytest.mark.skipif(os.name == "nt", reason="torch's default group would not stay on loopback")
def test_distributed_data_parallel_exchanges_each_gradient(is_named, has_stem, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if os.uname().sysname == "Darwin" else "lo")
    exchanges = []

    def exchange(_, bucket):
        exchanges.append(future := torch.futures.Future())
        future.set_result(bucket.buffer())
        return future

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.parallel.DistributedDataParallel(build_model())
        model.register_comm_hook(None, exchange)
        model = nn.Sequential(nn.Linear(8, 8), model) if has_stem else model
        with mh.accelerate(*[model] * is_named) as acceleration:
            fit(model)
    finally:
        dist.destroy_process_group()
    assert len(exchanges) == STEPS
    assert acceleration.report().native_steps == STEPS or has_stem


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.skipif("UNDER_QEMU" in os.environ, reason="qemu 7 aborts if a forked child starts a thread")
def test_a_forked_child_goes_on_with_its_threads_and_a_report_of_its_own():
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        with mh.accelerate() as acceleration, warnings.catch_warnings(action="ignore"):
            fit(model := build_model())
            torch.ones(2**20).sin_()  # which starts the threads that a child of plain torch would wait for
            if not (child := os.fork()):
                status = 1
                try:
                    signal.signal(signal.SIGALRM, signal.SIG_DFL)
                    signal.alarm(30)
                    torch.ones(2**20).sin_()
                    fit(model, steps=5)
                    assert (acceleration.report().native_steps, acceleration.report().programs) == (5, 0)
                    status = 0
                except BaseException:
                    os.write(2, traceback.format_exc().encode())
                finally:
                    os._exit(status)
            assert os.waitpid(child, 0)[1] == 0
    finally:
        torch.set_num_threads(threads)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_does_not_count_the_step_that_its_parent_has_begun():
    with mh.accelerate() as acceleration, warnings.catch_warnings(action="ignore"):
        loss = (model := nn.Linear(2, 2))(torch.ones(2)).sum()
        if not (child := os.fork()):
            steps = 1
            try:
                steps = acceleration.report().steps
            finally:
                os._exit(steps)
        loss.backward()
        assert (os.waitpid(child, 0)[1], acceleration.report().steps, model.bias.grad.tolist()) == (0, 1, [1, 1])


def test_a_loop_with_neither_modules_nor_optimizers_is_found_by_its_backward_passes():
    def script():
        first, second = torch.randn(8, 16, requires_grad=True), torch.randn(16, 3, requires_grad=True)
        for _ in range(STEPS):
            ((torch.randn(6, 8) @ first).tanh() @ second).square().mean().backward()
            with torch.no_grad():
                for weight in (first, second):
                    weight -= 0.01 * weight.grad
                    weight.grad = None
        return first, second

    assert assert_as_torch(script).native_steps == STEPS - 2


@pytest.mark.parametrize("is_earlier", [False, True])
def test_the_cpu_as_the_default_device_costs_no_step(is_earlier):
    try:
        torch.set_default_device("cpu" if is_earlier else "meta")
        with mh.accelerate() as acceleration:
            assert torch.empty(0).is_meta is not is_earlier
            is_earlier or torch.set_default_device("cpu")
            fit(build_model())
            torch.set_default_device("meta")
            assert torch.empty(0).is_meta
    finally:
        torch.set_default_device(None)
    assert (acceleration.report().native_steps, acceleration.report().native_updates) == (STEPS, STEPS - 1)


# -- the report --------------------------------------------------------------------------------------------------------


def under_autocast():
    model = build_model()
    return fit(torch.autocast("cpu")(model.__call__), model.parameters())


@pytest.mark.parametrize(
    ("script", "reason", "advice"),
    [
        (lambda: fit(build_model().double(), dtype=torch.float64), "torch.float64", "float32"),
        (under_autocast, "autocast", "float32"),
        pytest.param(
            lambda: fit(torch.compile(build_model(), backend="eager")), "compiled", "compile", marks=pytest.mark.slow
        ),
    ],
)
def test_a_model_that_cannot_gain_stays_right_and_is_told_why(script, reason, advice, with_half_unit):
    report = assert_as_torch(script)
    assert [(reason in text, count) for text, count in report.torch_steps.items()] == [(True, STEPS)]
    (cost,) = (cost for cost in report.reasons if reason in cost.reason)
    assert advice in cost.advice
    assert cost.place.startswith(f"{__file__}:")


def test_a_model_on_another_device_is_told_so():
    with mh.accelerate() as acceleration:
        build_model().to("meta")(torch.ones(2, 8, device="meta")).sum().backward()
    assert acceleration.report().torch_steps == {"the model is not on the CPU": 1}


@pytest.fixture
def now_s(monkeypatch):
    """The time of day, and the processor's, which only a test advances. Kernels take no time."""
    clocks = [0.0, 0.0]
    for module in (ledger, report_building):
        monkeypatch.setattr(module, "perf_counter", lambda: clocks[0])
    monkeypatch.setattr(ledger, "process_time", lambda: clocks[1])
    monkeypatch.setattr("manyhands.engine.tape.follow.step.perf_counter", lambda: clocks[0])
    monkeypatch.setattr(ledger, "read_queued_s", float)
    monkeypatch.setattr(walker, "perf_counter", float)
    monkeypatch.setattr(kernel_clock, "total_s", 0.0)
    return clocks


def work(clocks, time_s, *, is_kernel=False):
    clocks[:] = (x + time_s for x in clocks)
    kernel_clock.total_s += time_s * is_kernel


def test_time_is_divided_and_a_recorded_step_is_no_gain(now_s):
    model = build_model()
    with mh.accelerate() as acceleration:
        for number in range(10):
            work(now_s, 1)
            y = model(torch.ones(2, 8))
            work(now_s, 4)
            work(now_s, 6 * (0 < number < 8), is_kernel=True)
            if number >= 8:
                _, line = y.grad_fn, inspect.currentframe().f_lineno
                y.register_hook(lambda _: work(now_s, 5))
            y.sum().backward()
    report = acceleration.report()
    assert (report.native_s, report.overhead_s, report.torch_s, report.outside_s) == (42, 32, 18, 10)
    assert report.summarize(estimates=False).splitlines()[:3] == [
        "manyhands: 7 of 10 steps were replayed.",
        "  Of 102.0 s, 41% were native kernels, 31% overhead, 18% in torch, and 10% outside (imports, data, logging).",
        f"  18.00 s in torch, since the step calls grad_fn ({os.path.relpath(__file__)}:{line})",
    ]
    document = json.loads(json.dumps(dataclasses.asdict(report)))
    assert (document["reasons"][1]["time_s"], document["reasons"][1]["is_overhead"]) == (4, True)
    assert type(report).from_dict(document) == report


def test_a_pause_in_an_open_step_is_not_torchs_time(now_s):
    model = build_model()
    with mh.accelerate() as acceleration:
        repr(model(torch.ones(2, 8)))
        work(now_s, 2)
        now_s[0] += 60
        model(torch.ones(2, 8)).sum().backward()
    report = acceleration.report()
    assert report.torch_s + report.overhead_s == 2 + ledger.MAX_IDLE_S


def test_loading_data_after_a_forward_pass_without_a_backward_pass_is_not_torchs_time(now_s):
    model = build_model()
    with mh.accelerate() as acceleration:
        y = model(torch.ones(2, 8))
        work(now_s, 2)
        for _ in range(2 * MAX_DEAD_NODES):
            y.tanh()
        work(now_s, 30)
        model.register_forward_hook(lambda *_: work(now_s, 3))
        model(torch.ones(2, 8))
        work(now_s, 40)
    report = acceleration.report()
    assert (report.torch_s, report.outside_s) == (5, 70)


def test_waiting_for_a_core_is_no_pause(now_s, monkeypatch):
    monkeypatch.setattr(ledger, "read_queued_s", lambda: now_s[0] - now_s[1])
    model = build_model()
    with mh.accelerate() as acceleration:
        loss = model(torch.ones(2, 8)).sum()
        work(now_s, 2)
        now_s[0] += 3
        loss.backward()
    assert acceleration.report().outside_s == 0


def test_an_operator_without_a_kernel_is_named_and_counts_as_torchs(now_s, monkeypatch):
    monkeypatch.setattr(torch_calls, "perf_counter", lambda: work(now_s, 0.5) or now_s[0])
    model = build_model()
    with mh.accelerate() as acceleration:
        fit(lambda x: model(x) + model(x).detach().logcumsumexp(1), model.parameters())
    report = acceleration.report()
    assert (report.native_s, report.torch_s) == (0, STEPS / 2)
    assert "6.00 s in torch, since logcumsumexp has no native kernel" in report.summarize()


def test_a_recorded_step_does_not_count_as_replayed(now_s):
    with mh.accelerate() as acceleration:
        work(now_s, 1)
        fit(build_model(), steps=2)
        assert acceleration.report().summarize(estimates=False).startswith("manyhands: 1 of 2 steps")
        fit(build_model(), steps=400)
        assert acceleration.report().summarize(estimates=False).startswith("manyhands: 400 of 402 steps")


def test_a_process_without_a_model_says_so():
    with mh.accelerate() as acceleration:
        assert "neither trained nor evaluated" in acceleration.report().summarize()


def test_a_wrapper_that_is_made_in_each_step_is_soon_passed_over():
    model, steps = nn.Linear(4, 4), 3 * adoption.MAX_WRAPPERS
    add_model = mock.patch.object(adoption.Adopter, "add_model", autospec=True, side_effect=adoption.Adopter.add_model)
    with add_model as spy, mh.accelerate() as acceleration:
        for _ in range(steps):
            nn.Sequential(model)(torch.ones(4)).sum().backward()
    assert spy.call_count == 1 + adoption.MAX_WRAPPERS
    assert acceleration.report().native_steps == steps
