"""Steps on a GPU are replayed as CUDA graphs and observe what plain torch does. Each test runs on the fake GPU, and
on a real one if there is any. Many are failures that users of other tools have reported.
"""

import contextlib
import itertools
import threading
import warnings
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_leaves

import manyhands as mh
from manyhands._internal.graph_switch import turn_graphs_on
from manyhands.engine.patches.graph_clipping import ClippingGraphs
from manyhands.engine.tape import backends
from manyhands.engine.tape.backends import graphs, pool
from manyhands.engine.tape.backends.graph_program import GraphProgram
from manyhands.engine.tape.backends.meter import GpuMeter
from tests.engine.tape import gpu_trainings
from tests.engine.tape.databases import without_periodic_checks
from tests.engine.tape.fake_gpu import CPU, use_fake_gpu
from tests.engine.tape.gpu_trainings import TRAININGS, classify, draw_batch, perceptron
from tests.engine.tape.programs import needs_library

pytestmark = needs_library
REAL = pytest.param("real", marks=[pytest.mark.gpu, pytest.mark.slow])
STEPS = 24


@pytest.fixture
def real_gpu():
    if not torch.cuda.is_available():
        pytest.skip("needs a CUDA device")
    with turn_graphs_on(), torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=False):
        yield backends.find_gpu(torch.device("cuda", 0))


@pytest.fixture(params=["fake", REAL])
def gpu(request):
    with use_fake_gpu() if request.param == "fake" else contextlib.nullcontext() as fake:
        yield fake or request.getfixturevalue("real_gpu")


@pytest.fixture
def record_all(monkeypatch):
    monkeypatch.setenv("MANYHANDS_RECORD", "always")


def observe(training, device, steps):
    gpu_trainings.begin()
    seen = list(itertools.islice(training(device), steps))
    return seen, torch.cuda.get_rng_state() if device.type == "cuda" else torch.get_rng_state()


def compare(training, gpu, steps=STEPS, *, exact_steps=1, tolerance=2e-4):
    """Assert that a training observes the same with the engine; return the report."""
    expected, state = observe(training, gpu.device, steps)
    with mh.accelerate() as acceleration:
        actual, actual_state = observe(training, gpu.device, steps)
    report = acceleration.report()
    assert torch.equal(actual_state, state), str(report)
    for step, (ours, theirs) in enumerate(zip(actual, expected, strict=True)):
        limit = 0 if step < exact_steps else tolerance
        for x, y in zip(tree_leaves(ours), tree_leaves(theirs), strict=True):
            if isinstance(x, torch.Tensor):
                assert (x.requires_grad, x.stride()) == (y.requires_grad, y.stride())
            if x is not None:
                torch.testing.assert_close(x, y, rtol=limit, atol=limit, msg=lambda x: f"step {step}: {x}\n{report}")  # noqa: B023
    assert not [x for x in report.torch_steps if "differs from torch" in x or "played again" in x], str(report)
    return report


def assert_replayed(report, misses=0):
    assert sum(report.torch_steps.values()) <= misses, str(report)
    assert report.native_steps > report.recorded_steps


#: How many steps may stay with torch while the engine learns what varies.
MISSES = {
    "lstm": 4,
    "second_derivative": 1,
    "adversaries": 4,
    "long_adversaries": 4,
    "outside_draws": 3,
    "read_and_branch": 2,
}


@pytest.mark.parametrize("name", TRAININGS)
def test_a_training_has_torchs_results(gpu, name, record_all):
    tolerance = 2e-2 if name in ("scale_losses", "bfloat16") else 2e-4
    assert_replayed(compare(TRAININGS[name], gpu, tolerance=tolerance), MISSES.get(name, 0))


@pytest.mark.parametrize("name", sorted(TRAININGS.keys() - {"embed", "second_derivative"}))
def test_without_the_fused_update_all_bits_are_torchs(gpu, name, monkeypatch):
    """The two others add with atomics, and take a changing number from the device."""
    monkeypatch.setenv("MANYHANDS_DISABLE", "updates")
    with without_periodic_checks():
        assert compare(TRAININGS[name], gpu, 2 * STEPS, exact_steps=2 * STEPS).native_steps > STEPS


@pytest.mark.wide
def test_two_hundred_steps_with_a_schedule_end_as_torchs(gpu):
    report = compare(TRAININGS["one_cycle"], gpu, 200, tolerance=1e-3)
    assert (report.native_steps, report.native_updates) == (200, 199)


def test_the_report_has_the_time_and_memory_of_the_gpu(gpu):
    report = compare(TRAININGS["classify"], gpu)
    assert min(report.gpu_s, report.gpu_peak_B) > 0
    assert all(x in report.summarize() for x in ("The GPU ran graphs for", "MB of the GPU's memory"))


def test_the_meter_counts_what_the_gpu_has_finished_and_never_waits():
    now = SimpleNamespace(host_ms=0, gpu_ms=0)

    def record_event():
        at = now.host_ms
        return SimpleNamespace(at=at, query=lambda: at <= now.gpu_ms, elapsed_time=lambda later: later.at - at)

    meter = GpuMeter(record_event)
    for duration_ms in [1, 3] * 7 * 10:
        meter.begin()
        now.host_ms += duration_ms
        meter.end()
        now.host_ms += 5
    assert meter.read_s() == 0
    now.gpu_ms = now.host_ms
    assert meter.read_s() == pytest.approx(0.28)


@pytest.mark.wide
def test_evaluations_are_replayed(gpu, record_all):
    assert compare(TRAININGS["evaluate"], gpu).native_evaluations >= 3 * STEPS - 2


@pytest.mark.wide
def test_the_first_parts_of_a_long_forward_pass_are_launched_before_it_ends(gpu):
    gpu_trainings.begin()
    launched = []
    model = perceptron(gpu.device, *(nn.Linear(32, 32) for _ in range(100)))
    run = GraphProgram._run_segment
    with (
        mock.patch.object(GraphProgram, "_run_segment", lambda self, n: (launched.append(n), run(self, n))),
        mh.accelerate(),
    ):
        for _ in range(5):
            launched.clear()
            loss = model(draw_batch(gpu.device)[0]).sum()
            early = len(launched)
            loss.backward()
    assert early >= 3


@pytest.mark.wide
@pytest.mark.parametrize("name", ["batch_norm", "long_forward", "accumulate", "attention", "gru"])
def test_a_steady_step_never_waits(gpu, name):
    gpu_trainings.begin()
    batch = draw_batch(gpu.device)
    with mock.patch.object(gpu_trainings, "draw_batch", return_value=batch), mh.accelerate() as acceleration:
        steps = TRAININGS[name](gpu.device)
        list(itertools.islice(steps, 70))
        before = acceleration.report().native_steps
        with mock.patch.object(gpu, "synchronize", side_effect=AssertionError), contextlib.ExitStack() as stack:
            if gpu.device != CPU:
                stack.enter_context(warnings.catch_warnings(action="ignore"))
                torch.cuda.set_sync_debug_mode("error")
                stack.callback(torch.cuda.set_sync_debug_mode, "default")
            list(itertools.islice(steps, 20))
        assert acceleration.report().native_steps == before + 20


# -- clipping ----------------------------------------------------------------------------------------------------------


def clip(device, limit=lambda step: 0.1, keep=None):
    """Two models take turns. Their gradients have the same layout, and are sometimes too small to be clipped."""
    models = [perceptron(device) for _ in range(2)]
    for step in itertools.count():
        (model := models[step % 2]).zero_grad()
        (model(draw_batch(device)[0]).square().mean() * (1e-3 if step % 5 == 0 else 1)).backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), limit(step))
        gradients = [p.grad if step == keep else p.grad.clone() for p in model.parameters()]
        yield norm, gradients


@pytest.fixture
def clipped():
    """For each call of the second half, whether a graph has computed it."""
    outcomes, scale = [], ClippingGraphs.scale
    with mock.patch.object(ClippingGraphs, "scale", lambda *args: outcomes.append(scale(*args)) or outcomes[-1]):
        yield outcomes


def test_clipping_is_replayed_with_torchs_bits(gpu, clipped):
    compare(clip, gpu, 30, exact_steps=30)
    assert all(clipped[15:])


@pytest.mark.wide
def test_clipping_leaves_alone_the_gradients_that_a_script_keeps(gpu, clipped):
    compare(lambda device: clip(device, keep=20), gpu, 30, exact_steps=30)
    assert all(clipped[15:21])


@pytest.mark.wide
def test_a_limit_that_changes_is_never_frozen(gpu, clipped):
    compare(lambda device: clip(device, lambda step: 0.1 + max(step - 20, 0) / 500), gpu, 40, exact_steps=40)
    assert (sum(clipped[15:21]), sum(clipped[21:])) == (6, 0)


def test_clipping_that_cannot_be_captured_is_torchs(gpu, clipped):
    with mock.patch.object(gpu, "capture", side_effect=RuntimeError("not permitted")):
        compare(clip, gpu, exact_steps=STEPS)
    assert clipped == [False] * STEPS


# -- writes that no version counts -------------------------------------------------------------------------------------

EDITS = {
    "input": lambda own: own.x.data.mul_(2),
    "input through a list": lambda own: torch._foreach_add_([own.x.data], 1.0),
    "input as out": lambda own: torch.neg(own.x.clone(), out=own.x.data),
    "base of the input": lambda own: own.base.data.add_(1),
    "weight": lambda own: own.model[0].weight.data.mul_(0.5),
    "alias of a weight": lambda own: own.alias.mul_(0.5),
    "statistics": lambda own: own.model[1].running_mean.data.add_(1),
}


@pytest.mark.parametrize("first", [0, 6])
@pytest.mark.parametrize("edit", EDITS)
def test_a_write_that_bypasses_the_version_ends_the_deferral(gpu, edit, first):
    def training(device):
        model = perceptron(device, nn.BatchNorm1d(32))
        own = SimpleNamespace(model=model, alias=model[0].weight.data)
        for step in itertools.count():
            model.zero_grad()
            own.base = draw_batch(device, 32)[0]
            own.x = own.base[8:24]
            y = model(own.x)
            if step in (first, 9):
                EDITS[edit](own)
            (loss := (y * model(own.x)).sum()).backward()
            yield loss, model[0].weight.grad.clone(), model[1].running_mean.clone()

    assert compare(training, gpu, 12, exact_steps=12).native_steps >= 5


def test_an_input_whose_address_is_taken_is_left_to_torch(gpu):
    def training(device):
        model = perceptron(device)
        for step in itertools.count():
            y = model(x := draw_batch(device)[0])
            if step == 5:
                x.data_ptr()
            y.sum().backward()
            yield model[0].weight.grad.clone()

    assert compare(training, gpu, 8).torch_steps == {"an input is changed in place before backward": 1}


def test_a_parameter_that_another_library_has_is_left_to_torch(gpu):
    def training(device):
        model = perceptron(device)
        for step, seen in enumerate(classify(device, model)):
            if step == 4:
                model.shared = torch.from_dlpack(model[0].weight.detach())
            yield seen

    report = compare(training, gpu, 12)
    assert report.native_steps <= 6
    assert "another library can write to a tensor of the step" in report.torch_steps


def test_replaced_parameters_and_buffers_are_noticed(gpu):
    def training(device):
        model = perceptron(device, nn.BatchNorm1d(32))
        for step, seen in enumerate(classify(device, model, torch.optim.SGD)):
            if step == 5:
                model[0].weight.data = model[0].weight.data * 0.5
            if step == 9:
                model[1].running_var = torch.full_like(model[1].running_var, 2.0)
            yield seen

    assert_replayed(compare(training, gpu), 1)


def test_a_parameter_that_gets_a_gradient_later_is_trained(gpu):
    def training(device):
        model = perceptron(device)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        for step in itertools.count():
            model[0].requires_grad_(step > 6)
            optimizer.param_groups[0]["weight_decay"] = step / 100
            optimizer.zero_grad()
            model(draw_batch(device)[0]).square().mean().backward()
            optimizer.step()
            yield [x.clone() for x in tree_leaves((model.state_dict(), optimizer.state_dict()["state"]))]

    assert_replayed(compare(training, gpu), 1)


def test_a_hook_runs_in_each_step(gpu, record_all):
    def training(device):
        model, calls = perceptron(device), []
        model[0].weight.register_hook(lambda gradient: calls.append(1) or gradient * len(calls))
        model[0].register_forward_hook(lambda *_: calls.append(1))
        for seen in classify(device, model, torch.optim.SGD):
            yield seen, len(calls)

    assert_replayed(compare(training, gpu, 8))


# -- what goes to torch ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (torch.OutOfMemoryError("CUDA out of memory"), "the GPU has too little memory for a graph"),
        (RuntimeError("not permitted\nmore"), "it cannot be captured (not permitted)"),
    ],
)
def test_a_capture_that_fails_leaves_the_step_to_torch(gpu, error, reason):
    with mock.patch.object(GraphProgram, "_call", side_effect=error):
        report = compare(TRAININGS["batch_norm"], gpu)
    assert (report.native_steps, report.torch_steps) == (0, {reason: STEPS})


@pytest.mark.wide
def test_an_operator_that_waits_inside_a_capture_spoils_nothing(gpu):
    def call(self, operator, args, kwargs):
        return (result := operator(*args, **kwargs), tree_leaves(result)[0].sum().item())[0]

    with mock.patch.object(GraphProgram, "_call", call):
        report = compare(classify, gpu)
    assert [x[:21] for x in report.torch_steps] == ["it cannot be captured"]
    assert_replayed(compare(classify, gpu))


def test_a_graph_that_differs_from_torch_is_dropped_and_no_step_has_its_result(gpu):
    def call(self, operator, args, kwargs):
        result = operator(*args, **kwargs)
        return result * 2 if operator is torch.ops.aten.tanh_backward.default else result

    expected, _ = observe(classify, gpu.device, 8)
    with mock.patch.object(GraphProgram, "_call", call), mh.accelerate() as acceleration:
        actual, _ = observe(classify, gpu.device, 8)
    torch.testing.assert_close(actual, expected, rtol=2e-4, atol=2e-4)
    assert not acceleration.report().native_steps


def test_a_step_that_fills_the_gpu_gets_only_the_fused_update(gpu):
    with mock.patch.object(gpu, "estimate_s", return_value=1e-3):
        report = compare(classify, gpu)
    assert (report.torch_steps, report.native_updates) == ({graphs.FILLS_GPU.text: STEPS}, STEPS - 1)


@pytest.mark.wide
def test_a_step_that_needs_much_of_the_memory_is_left_alone(gpu):
    with mock.patch.object(gpu, "read_available_B", return_value=2**13):
        assert compare(classify, gpu).torch_steps == {graphs.FILLS_MEMORY.text: STEPS}


@pytest.mark.wide
def test_shapes_that_never_recur_are_neither_recorded_nor_logged_for_long(gpu):
    report = compare(lambda device: classify(device, rows=lambda step: 2 + 2 * step), gpu, 60, tolerance=1e-3)
    assert report.programs <= 2
    assert sum(report.torch_steps.values()) >= 58


@pytest.mark.wide
def test_programs_share_one_pool_which_can_be_given_back(gpu, record_all, monkeypatch):
    monkeypatch.setattr(pool, "MIN_RELEASED_B", 0)
    monkeypatch.setattr("manyhands.engine.tape.replay.steps.MAX_IDLE_ARENA_B", 0)
    with mock.patch.object(gpu, "capture", wraps=gpu.capture) as capture:
        report = compare(TRAININGS["recurring_shapes"], gpu)
    assert (report.programs, report.native_steps) == (3, STEPS)
    assert capture.call_count > 2 * report.programs


# -- only a real GPU shows these ---------------------------------------------------------------------------------------

only_real = pytest.mark.parametrize("gpu", [REAL], indirect=True)


@only_real
def test_a_scripts_own_graph_and_stream_stay_torchs(gpu):
    def training(device):
        model = perceptron(device)
        optimizer = torch.optim.Adam(model.parameters(), capturable=True)
        x, graph, stream = draw_batch(device)[0], torch.cuda.CUDAGraph(), torch.cuda.Stream()

        def step():
            optimizer.zero_grad()
            (loss := model(x).square().mean()).backward()
            optimizer.step()
            return loss.detach()

        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream), warnings.catch_warnings(action="ignore"):
            [step() for _ in range(3)]
        with torch.cuda.graph(graph, stream=stream):
            loss = step()
        for _ in itertools.count():
            x.copy_(draw_batch(device)[0])
            graph.replay()
            yield loss.clone()

    assert not compare(training, gpu, exact_steps=STEPS).native_steps


@only_real
def test_a_result_is_ready_for_a_stream_that_has_waited_for_it(gpu):
    def training(device):
        model, stream = perceptron(device, *(nn.Linear(32, 32) for _ in range(9))), torch.cuda.Stream()
        for step in itertools.count():
            model.zero_grad()
            y = model(draw_batch(device)[0])
            if step > 5:
                stream.wait_stream(torch.cuda.current_stream())
                with torch.cuda.stream(stream):
                    total = y.detach().sum()
                torch.cuda.current_stream().wait_stream(stream)
            y.square().mean().backward()
            yield total if step > 5 else None, model[0].weight.grad.clone()

    assert compare(training, gpu, exact_steps=STEPS).native_steps >= 6


@only_real
def test_a_change_of_tf32_is_followed(gpu):
    def training(device):
        for step, seen in enumerate(classify(device, perceptron(device, nn.Linear(32, 32)), torch.optim.SGD)):
            torch.set_float32_matmul_precision("high" if 6 < step < 14 else "highest")
            yield seen

    with mock.patch.dict("os.environ", MANYHANDS_DISABLE="updates"):
        assert_replayed(compare(training, gpu, exact_steps=STEPS), 1)


@only_real
def test_a_number_in_a_tensor_of_the_host_is_not_frozen(gpu):
    def training(device):
        model, weight = perceptron(device), torch.tensor(1.0)
        for _ in itertools.count():
            model.zero_grad()
            (model(draw_batch(device)[0]) * weight.add_(1)).square().mean().backward()
            yield model[0].weight.grad.clone()

    compare(training, gpu, exact_steps=STEPS)


@only_real
def test_a_thread_may_pin_memory_and_copy_during_captures(gpu, record_all):
    done = threading.Event()

    def load():
        for size in itertools.takewhile(lambda _: not done.is_set(), itertools.cycle(range(1, 500))):
            torch.ones(size * 1000).pin_memory().to(gpu.device, non_blocking=True)

    (thread := threading.Thread(target=load)).start()
    try:
        assert_replayed(compare(TRAININGS["recurring_shapes"], gpu))
    finally:
        done.set()
        thread.join(60)


@only_real
def test_a_recurrent_layers_dropout_follows_a_new_seed(gpu):
    def training(device):
        for step, seen in enumerate(TRAININGS["lstm"](device)):
            if step == 10:
                torch.manual_seed(0)
            yield seen

    assert compare(training, gpu).native_steps > STEPS / 2


@only_real
def test_a_training_that_only_just_fits_goes_on(gpu):
    def training(device):
        model = perceptron(device, *(nn.Tanh() for _ in range(30)))
        for seen in classify(device, model, torch.optim.SGD, rows=lambda _: 2**16):
            yield seen[0]

    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    observe(training, gpu.device, 3)
    share = torch.cuda.max_memory_reserved() / torch.cuda.mem_get_info()[1]
    torch.cuda.set_per_process_memory_fraction(1.05 * share)
    try:
        compare(training, gpu, 8)
        with mock.patch.object(graphs, "MAX_MEMORY_SHARE", 100):
            compare(training, gpu, 8)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
