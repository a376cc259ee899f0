"""What generated loops cannot show: memory, large tensors, denormal numbers, clocks, copies and racing threads."""

import contextlib
import copy
import gc
import io
import itertools
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.torch_patches import list_patched
from manyhands.engine.tape.defer import bounds
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import LATE, STEPS, assert_as_torch, build_model, plain, train
from tests.torch_versions import needs_torchscript

pytestmark = needs_library


@pytest.fixture(autouse=True)
def unchecked():
    with without_periodic_checks():
        yield


@pytest.fixture
def without_collector():
    gc.disable()
    yield
    gc.enable()


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def test_a_kept_loss_does_not_keep_other_results(without_collector):
    model, losses, storages = build_model(), [], []
    with mh.accelerate(model) as acceleration:
        for _ in range(4):
            out = model(torch.randn(4, 9))
            losses.append(out.square().mean())
            losses[-1].backward()
            storages.append(weakref.ref(out.untyped_storage()))
        assert [reference() is None for reference in storages] == [True, True, True, False]
    assert acceleration.report().native_steps == 4


@pytest.mark.parametrize(("rows", "limit"), [(2**15, 12), (2, bounds.MAX_DEAD_NODES)])
def test_validation_with_gradients_frees_its_batches(rows, limit):
    model, batches = nn.Linear(8, 1), weakref.WeakSet()
    with mh.accelerate(model):
        for _ in range(2 * limit):
            batches.add(x := torch.ones(rows, 8))
            model(x).square().mean().item()
            assert len(batches) < limit
        assert len(batches) == 1


@pytest.mark.parametrize("closes", [True, False])
def test_a_model_is_freed_with_its_last_reference(without_collector, closes):
    def fit():
        model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2))
        optimizer = torch.optim.Adam(model.parameters())
        acceleration = mh.accelerate(model, optimizer)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.randn(2, 1, 5, 5)).square().mean().backward()
            optimizer.step()
        assert acceleration.report().native_steps == 3
        if closes:
            acceleration.close()
        weight = model[0].weight
        return list(map(weakref.ref, (model, optimizer, weight.untyped_storage(), weight.grad.untyped_storage())))

    torch.optim.Adam(build_model().parameters()).zero_grad()  # torch's first optimizer leaves a reference cycle
    patched = list_patched()
    assert [reference() for reference in fit()] == [None] * 4
    assert list_patched() == patched


@pytest.mark.parametrize("writes", [True, False])
def test_a_large_bank_is_not_copied(writes):
    def compute(model, x, y, step, kept):
        kept += [] if step else [torch.ones(100_000, 5)]
        out = model(x)
        if writes:
            kept[0][:16] = out.detach()
        return F.mse_loss(out, kept[0][out.argmax(1)] + 1)

    report, reason = assert_as_torch(compute), "an input is too large to copy in each step"
    assert (report.torch_steps, report.divided_steps) == ({reason: 1}, {reason: STEPS - 1})


def build_wide():
    return nn.Sequential(nn.Linear(9, 1000), nn.Tanh(), nn.Linear(1000, 5))


@pytest.mark.parametrize("export", [np.asarray, np.from_dlpack, lambda x: x.share_memory_().numpy()])
@pytest.mark.parametrize("exported_at", [0, 3])
def test_an_edit_of_a_large_weight_through_numpy_acts_as_in_torch(exported_at, export):
    def compute(model, x, y, step, kept):
        if step == exported_at:
            model.array = export(model[2].weight.detach())
        loss = plain(model, x, y, step, kept)
        if step == LATE:
            model.array[-1, -1] = 9
        return loss

    assert assert_as_torch(compute, build=build_wide).native_steps == STEPS - 1


def test_an_edit_of_a_large_weights_data_by_another_thread_acts_as_in_torch():
    def compute(model, x, y, step, kept):
        loss = plain(model, x, y, step, kept)
        if step == LATE:
            in_thread(lambda: model[2].weight.data[-1].zero_())
        return loss

    assert assert_as_torch(compute, build=build_wide).native_steps == STEPS - 1


def test_an_edit_of_a_large_weights_alias_by_another_thread_is_reported():
    def compute(model, x, y, step, kept):
        alias = model[2].weight.data
        loss = plain(model, x, y, step, kept)
        if step >= LATE:
            in_thread(alias.mul_, 0.5)
        return loss

    with pytest.warns(RuntimeWarning, match="has changed a parameter") as warnings:
        train(compute, accelerates=True, build=build_wide)
    assert len(warnings) == 1  # afterwards it is copied


def test_a_thread_may_read_results_while_the_loop_goes_on():
    def compute(model, x, y, step, kept):
        loss = plain(model, x, y, step, kept)
        future = pool.submit(torch.clone, loss.detach())
        loss.backward()
        kept.append(future.result())

    with ThreadPoolExecutor(1) as pool:
        assert_as_torch(compute, steps=20)


def test_a_step_that_another_thread_left_open_does_not_stop_the_engine():
    def compute(model, x, y, step, kept):
        kept += [in_thread(model, x)] if step == LATE else []
        return plain(model, x, y, step, kept)

    assert assert_as_torch(compute).native_steps == STEPS


@pytest.mark.parametrize(
    "function",
    [
        lambda x: (0 * x + 1e-40).log(),
        lambda x: (x - 90).exp().log(),
        lambda x: torch.cat([x - 90, x], 1).softmax(1).log(),
        lambda x: (0 * x - 88.5).sigmoid().log(),
    ],
)
def test_denormal_numbers_are_kept(function):
    def compute(model, x, y, step, kept):
        out = model(x)
        kept.append(function(out.detach().tanh()))
        return F.cross_entropy(out, y)

    assert assert_as_torch(compute, steps=2).native_steps == 2


def test_the_bits_do_not_depend_on_the_clock(monkeypatch):
    runs = []
    for tick_s in (0.0, 1.0):
        for name in ("perf_counter", "process_time"):
            monkeypatch.setattr(time, name, itertools.count(0.0, tick_s).__next__)
        runs.append(train(plain, accelerates=True, steps=40)[0])
    torch.testing.assert_close(*runs, rtol=0, atol=0)


def test_anomaly_detection_that_starts_late_raises():
    def compute(model, x, y, step, kept):
        loss = (plain(model, x, y, step, kept) * float(step != LATE)).sqrt()
        raises = pytest.raises(RuntimeError, match="returned nan") if step == LATE else contextlib.nullcontext()
        warns = pytest.warns(UserWarning, match="Error detected") if step == LATE else contextlib.nullcontext()
        with torch.autograd.set_detect_anomaly(step == LATE), warns, raises:
            loss.backward()

    assert assert_as_torch(compute).native_steps == STEPS - 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # the compiler reads it
def test_a_compiled_function_may_be_called_late():
    penalize = torch.compile(lambda x: x.sigmoid().mean(), backend="eager", fullgraph=True)

    def compute(model, x, y, step, kept):
        out = model(x)
        return F.cross_entropy(out, y) + (penalize(out) if step == LATE else 0)

    assert assert_as_torch(compute).torch_steps == {"the step calls compiled code": 1}


def test_a_late_hook_changes_a_gradient_that_is_read_before_backward():
    def compute(model, x, y, step, kept):
        if step == LATE:
            model[4].bias.register_hook(torch.neg)
        loss = plain(model, x, y, step, kept)
        kept.append(torch.autograd.grad(loss, model[4].bias, retain_graph=True)[0].tolist())
        return loss

    assert assert_as_torch(compute).native_steps == LATE


@pytest.mark.parametrize("layer", [nn.GRU, nn.LSTM])
def test_a_kept_recurrent_state_is_not_computed_twice(layer):
    model = layer(3, 4, num_layers=2, dropout=0.5)
    with without_budget(), mh.accelerate(model) as acceleration:
        for _ in range(2):
            out, state = model(torch.randn(5, 2, 3))
            out.square().mean().backward()
        assert acceleration.report().native_steps == 2
        assert not acceleration._follower.newest.recording.history.branches
        with pytest.raises(RuntimeError, match="a second time"):
            state[0].sum().backward()


def test_detaching_in_place_does_not_cut_an_earlier_loss():
    def compute(model, x, y, step, kept):
        hidden = model[0](x)
        first = hidden.add(1).square().mean()
        F.cross_entropy(model[4](hidden.detach_()), y).backward()
        return first

    assert_as_torch(compute)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("takes_result", [False, True])
def test_an_evaluated_encoder_zeroes_its_padding(takes_result):
    teacher = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 8, batch_first=True), 1).eval()
    padding = torch.arange(4) > torch.arange(4)[:, None]

    def compute(model, x, y, step, kept):
        out = model(x)
        with torch.no_grad():
            kept.append(teacher((out if takes_result else x)[:, :4].reshape(4, 4, 4), src_key_padding_mask=padding))
        return F.cross_entropy(out, y)

    report = assert_as_torch(compute)
    assert (report.native_steps, bool(report.divided_steps)) == (STEPS, takes_result)


def test_a_loop_may_keep_only_the_step_of_its_optimizer():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with mh.accelerate(model, optimizer):
        step, before = optimizer.step, model.bias.clone()
        del optimizer
        model(torch.ones(1)).backward()
        step()
    assert model.bias == before - 1


def test_an_unknown_argument_of_backward_reaches_torch():
    model = build_model()
    with mh.accelerate(model), pytest.raises(TypeError, match=r"backward\(\) got an unexpected keyword"):
        model(torch.randn(4, 9)).square().mean().backward(option_of_a_later_torch=False)


def test_a_resized_parameter_gets_a_gradient_of_its_new_shape():
    model = nn.Linear(3, 2)
    with mh.accelerate(model):
        for width in (3, 5):
            model.zero_grad()
            model.weight.data = torch.ones(2, width)
            model(torch.ones(1, width)).mul(2).sum().backward()
            model(torch.ones(1, width))  # leaves a step open
    assert model.weight.grad.tolist() == [[2.0] * 5] * 2


def test_nothing_is_stored_on_the_modules():
    model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(2), nn.GRU(9, 4))
    before = [dict(vars(module)) for module in model.modules()]
    with mh.accelerate(model):
        assert [dict(vars(module)) for module in model.modules()] == before


@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_an_accelerated_model_can_be_scripted():
    model, x = nn.Sequential(nn.Conv2d(1, 2, 3)), torch.ones(1, 1, 5, 5)
    expected = model(x)
    with mh.accelerate(model):
        assert torch.equal(torch.jit.script(model)(x), expected)


def test_a_copy_of_the_handle_is_closed():
    model = build_model()
    with mh.accelerate(model) as model.acceleration:
        torch.save(model, file := io.BytesIO())
        for other in (copy.deepcopy(model), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
            other.acceleration.close()
            model(torch.randn(4, 9)).square().mean().backward()
            assert other.acceleration.report().native_steps == 0
    assert model.acceleration.report().native_steps == 2


IS_BELOW_ONE = {
    "bool": lambda t: t < 1,
    "item of a comparison": lambda t: (t < 1).item(),
    "logic": lambda t: (t < 1).all() & (t < 2),
    "item": lambda t: t.item() < 1,
    "float of a difference": lambda t: float(1 - t) > 0,
    "any sample": lambda t: (t < 1).any(),
    "slowest sample": lambda t: t.min().item() < 1,
}


@pytest.mark.parametrize("add", [torch.add, torch.Tensor.add_])
@pytest.mark.parametrize("question", IS_BELOW_ONE)
def test_solver_ends_beyond_its_threshold_although_its_step_sizes_are_rounding_noise(question, add):
    torch.manual_seed(0)
    model, ends, dims = nn.Sequential(nn.Linear(64, 64), nn.Tanh()), [], 1 if "sample" in question else (0, 1)
    with without_budget(), mh.accelerate() as acceleration:
        for _ in range(30):
            y = model(torch.randn(32, 64))
            t = y.sum(dims).detach() * 0
            while IS_BELOW_ONE[question](t):
                y = model(y)
                t = add(t, (y.sum(dims).detach() * 1e6).frac().abs() + 0.1)
            y.sum().backward()
            ends.append(t.min().item())
    assert min(ends) >= 1
    assert "a loop may run until a computed number passes a threshold" in acceleration.report().torch_steps


@pytest.mark.parametrize("rows", [1, 32])
def test_loop_that_logs_its_losses_and_their_sum_is_replayed(rows):
    model, seen = nn.Sequential(nn.Linear(64, 64), nn.Tanh()), []

    def log(*losses):
        seen.extend(x.mean().item() for x in losses)

    with without_budget(), mh.accelerate() as acceleration:
        for _ in range(6):
            y, losses = torch.randn(rows, 64), []
            for _ in range(3):
                y = model(y)
                losses.append(y.square().mean())
                log(losses[-1])
            log(total := sum(losses), *losses)
            total.backward()
    assert acceleration.report().native_steps == 6


def test_engine_is_bypassed_during_a_small_solver_after_two_logs():
    model = nn.Sequential(nn.Linear(2, 2), nn.Tanh())
    with mh.accelerate() as acceleration:
        for _ in range(100):
            y = model(torch.randn(4, 2))
            t = y.sum().detach() * 0
            while t < 2:
                y, t = model(y), t + 1
            y.sum().backward()
        assert acceleration._follower.bypass.is_active
        assert sum(start.logs for start in acceleration._follower.store._starts.values()) == 2


def test_single_branches_on_a_loss_stay_in_its_program():
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh())
    with without_budget(), mh.accelerate() as acceleration:
        for _ in range(5):
            loss = model(torch.randn(32, 64)).square().mean()
            assert loss > 0
            assert not loss > 100
            loss.backward()
    assert acceleration.report().native_steps == 5
