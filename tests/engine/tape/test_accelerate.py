"""`mh.accelerate` learns what the same loop learns without it, and says which steps torch has computed."""

import copy
import io
import threading
import warnings

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

import manyhands as mh
from manyhands._internal import comparison
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.tape.follow import follower
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.lower import rules
from manyhands.engine.tape.match import log
from manyhands.engine.tape.policy import decisions as policy
from manyhands.engine.tape.policy import store
from manyhands.engine.tape.replay import steps as replay
from manyhands.errors import BadInput
from tests.engine.tape.programs import needs_library
from tests.torch_versions import EXPORT_OBSTACLE, IS_OLD_TORCH

pytestmark = needs_library

STEPS, LATE = 10, 6


def build_model():
    return nn.Sequential(nn.Linear(9, 21, bias=False), nn.BatchNorm1d(21), nn.GELU(), nn.Dropout(0.2), nn.Linear(21, 5))


def train(compute, *, accelerates, build=build_model, steps=STEPS):
    """Call ``compute(model, x, y, step, kept)`` in each step; it returns a loss or calls backward itself."""
    torch.manual_seed(0)
    model, kept = build(), []
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    acceleration = mh.accelerate(model, optimizer) if accelerates else None
    try:
        for step in range(steps):
            optimizer.zero_grad()
            loss = compute(model, torch.randn(16, 9), torch.randint(5, (16,)), step, kept)
            if loss is not None:
                loss.backward()
                kept.append(loss)
            optimizer.step()
    finally:
        if acceleration:
            acceleration.close()
    return [*model.state_dict().values(), *kept, torch.rand(1)], acceleration and acceleration.report()


def assert_as_torch(compute, **options):
    expected, _ = train(compute, accelerates=False, **options)
    found, report = train(compute, accelerates=True, **options)
    torch.testing.assert_close(found, expected, rtol=2e-4, atol=2e-5)  # ten steps of float32
    return report


def plain(model, x, y, step, kept):
    return F.cross_entropy(model(x), y)


def late_eval_mode(model, x, y, step, kept):
    model[1].train(step < LATE)
    return plain(model, x, y, step, kept)


def late_freezing(model, x, y, step, kept):
    model[0].requires_grad_(step < LATE)
    return plain(model, x, y, step, kept)


def replaced_weights(model, x, y, step, kept):
    if step == LATE:
        model[0].weight.data = model[0].weight.data * 0.5
    return plain(model, x, y, step, kept)


def shares_memory(model, x, y, step, kept):
    if step == LATE:
        model.share_memory()
    return plain(model, x, y, step, kept)


def shares_gradients(model, x, y, step, kept):
    plain(model, x, y, step, kept).backward()
    if step == LATE:
        model.share_memory()


def shuffles(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    if step == LATE:
        kept.append(torch.empty((), dtype=torch.int64).random_())
    return loss


def calls_parts(model, x, y, step, kept):
    return F.cross_entropy(model[4](model[0](x).tanh()), y)


def calls_forward(model, x, y, step, kept):
    return F.cross_entropy(model.forward(x), y)


def uses_weights_first(model, x, y, step, kept):
    penalty = model[0].weight.square().sum()
    return F.cross_entropy(model(x), y) + 0.01 * penalty


def accumulates(model, x, y, step, kept):
    F.cross_entropy(model(x[:8]), y[:8]).backward()
    return F.cross_entropy(model(x[8:]), y[8:])


def adds_to_a_tensor(model, x, y, step, kept):
    loss = torch.zeros(())
    loss += plain(model, x, y, step, kept)
    return loss


def attacks_inputs(model, x, y, step, kept):
    F.cross_entropy(model(x.requires_grad_()), y).backward()
    return F.cross_entropy(model((x + 0.1 * x.grad).detach()), y)


def penalizes_gradient(model, x, y, step, kept):
    out = model(x.requires_grad_())
    (slope,) = torch.autograd.grad(out[:, 0].sum(), x, create_graph=True)
    return F.cross_entropy(out, y) + slope.square().mean()


def keeps_gradients(model, x, y, step, kept):
    plain(model, x, y, step, kept).backward()
    if step >= LATE:
        kept += [model[0].weight.grad, model[4].bias.grad[1:]]


def clips(model, x, y, step, kept):
    plain(model, x, y, step, kept).backward()
    kept.append(nn.utils.clip_grad_norm_(model.parameters(), 0.3))


def updates_in_hook(model, x, y, step, kept):
    if step == LATE:
        model[4].bias.register_post_accumulate_grad_hook(lambda p: kept.append(p.sub_(p.grad).clone()))
    return plain(model, x, y, step, kept)


def prints(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    kept += [torch.tensor(float(f"{loss:.6f}")), torch.from_numpy(loss.detach().numpy())]
    return loss


def uses_distributions(model, x, y, step, kept):
    policy = torch.distributions.Categorical(logits=model(x))
    return -policy.log_prob(policy.sample()).mean() - 0.1 * policy.entropy().mean()


def forks_generator(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    if step == LATE:
        with torch.random.fork_rng():
            kept.append(torch.rand(2))
    return loss


def writes_for_numpy(model, x, y, step, kept):
    loss, array = plain(model, x, y, step, kept), np.zeros(1, np.float32)
    torch.from_numpy(array).copy_(loss.detach())
    kept.append(torch.tensor(array.tolist()))
    return loss


def trains_second_head(model, x, y, step, kept):
    hidden = model[:4](x)
    second = F.cross_entropy(model[4](hidden), y)
    F.cross_entropy(hidden, y).backward()
    if step >= LATE:
        second.backward(inputs=list(model[4].parameters()))


def takes_maximum(model, x, y, step, kept):
    out = model(x)
    kept += [out, *torch.max(out, 1)]
    return F.cross_entropy(out, y)


def keeps_small_types(model, x, y, step, kept):
    out = model(x)
    with warnings.catch_warnings(action="ignore"):  # complex32 is experimental
        small = [out.detach().round().to(dtype) for dtype in (torch.complex32, torch.float8_e5m2)]
        F.cross_entropy(out, y).backward()
    kept += [x.cfloat() for x in small]


def selects_nodes(model, x, y, step, kept):
    mask = (torch.arange(16) + step) % 4 == 0
    return F.cross_entropy(model(x)[mask], y[mask])


@pytest.mark.parametrize(
    "compute",
    [
        *(plain, late_eval_mode, late_freezing, replaced_weights, calls_parts, calls_forward, uses_weights_first),
        *(accumulates, adds_to_a_tensor, attacks_inputs, penalizes_gradient, keeps_gradients, clips, forks_generator),
        *(shares_memory, shares_gradients, shuffles, prints, uses_distributions, selects_nodes),
        *(writes_for_numpy, trains_second_head, takes_maximum, keeps_small_types),
    ],
)
def test_all_steps_are_native(compute):
    report = assert_as_torch(compute)
    if compute is prints and EXPORT_OBSTACLE:
        assert list(report.torch_steps) == [EXPORT_OBSTACLE]
        return
    assert report.torch_steps == {}
    assert report.native_steps >= STEPS == report.native_updates


def two_losses(model, x, y, step, kept):
    first, second = F.cross_entropy(model(x), y), F.cross_entropy(model(-x), y)
    first.backward()
    second.backward()


def retains_graph(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    if step >= LATE:
        loss.backward(retain_graph=True)
    return loss


def recomputes(model, x, y, step, kept):
    hidden = model[0](x.requires_grad_())
    out = checkpoint(model[2:], hidden, use_reentrant=False)
    return F.cross_entropy(out, y) + torch.autograd.grad(out.sum(), x, retain_graph=True)[0].mean()


def autocasts(model, x, y, step, kept):
    hidden = model[:4](x)
    with torch.autocast("cpu", enabled=step == STEPS - 1):
        kept.append(torch.tensor(model[4](hidden).dtype is torch.bfloat16))
    return F.cross_entropy(model[4](hidden), y)


def recomputes_late(model, x, y, step, kept):
    hidden = model[:4](x)
    return F.cross_entropy(
        model[4](
            checkpoint(torch.sin, hidden, use_reentrant=False, preserve_rng_state=False) if step == LATE else hidden
        ),
        y,
    )


def infers_late(model, x, y, step, kept):
    out = model(x)
    with torch.inference_mode():
        kept += [out.argmax(1)] if step == LATE else []
    return F.cross_entropy(out, y)


def infers(model, x, y, step, kept):
    out = model(x)
    with torch.inference_mode():
        kept.append(out.mul_(2).argmax(1))
    return F.cross_entropy(out, y)


def assigns_gradient(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    if step == LATE:
        model[4].bias.grad = loss.detach().expand(5).clone()
    return loss


def maps_late(model, x, y, step, kept):
    out = model(x)
    return F.cross_entropy(out + torch.vmap(lambda row: row * out[0])(x[:, :5]) if step == LATE else out, y)


def calls_backward_function(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    if step == LATE:
        torch.autograd.backward([loss])
    return plain(model, x, y, step, kept)


def calls_extension(model, x, y, step, kept):
    out = model(x)
    return F.cross_entropy(out + torch.Tensor(out.detach()) if step < 2 else out, y)


def changes_by_numpy(model, x, y, step, kept):
    out = model(x)
    weights = out.detach().abs()
    weights.numpy()[:, 0] = 0
    return (out * weights).mean()


def lists_tensors(model, x, y, step, kept):
    loss = plain(model, x, y, step, kept)
    return loss * torch.tensor([loss.detach(), 1]).sum()


def selects_by_values(model, x, y, step, kept):
    out = model(x)
    return F.cross_entropy(out, y) + out.masked_select(out > 0).sum() / len(out[out < 0.5])


def changes_weights(model, x, y, step, kept):
    hidden = model[:4](x)
    model[4].weight.data.clamp_(-0.2, 0.2)
    return F.cross_entropy(model[4](hidden), y)


def changes_weights_by_alias(model, x, y, step, kept):
    alias = model[4].bias.data
    loss = plain(model, x, y, step, kept)
    if step == LATE:
        alias.add_(1)
    return loss


def has_bad_target(model, x, y, step, kept):
    if step == LATE:
        with pytest.raises(IndexError, match="out of bounds"):
            calls_parts(model, x, y + 5, step, kept).backward()
    return calls_parts(model, x, y, step, kept)


def counts_flops(model, x, y, step, kept):
    if step != LATE:
        return plain(model, x, y, step, kept)
    with FlopCounterMode(display=False) as counter:
        plain(model, x, y, step, kept).backward()
    return kept.append(torch.tensor(counter.get_total_flops()))


def differentiates_from_outside(model, x, y, step, kept):
    out = calls_parts(model, 2 * x.requires_grad_(), y, step, kept)
    return out + torch.autograd.grad(out, x, create_graph=True)[0].square().sum()


@pytest.mark.parametrize(
    ("compute", "reason"),
    [
        (two_losses, "keeps a tensor for another backward pass"),
        (retains_graph, "backward() has arguments"),
        (recomputes, "activation checkpointing"),
        (autocasts, "autocast"),
        (recomputes_late, "custom autograd" if IS_OLD_TORCH else "activation checkpointing"),  # it saves inputs by one
        (infers_late, "differs from the recorded"),
        (infers, "inference mode"),
        (assigns_gradient, "sets an attribute"),
        (maps_late, "differs from the recorded"),
        (updates_in_hook, "a parameter has a hook"),
        (calls_backward_function, "_make_grads" if IS_OLD_TORCH else "backward() has arguments"),  # no mode sees it
        (calls_extension, "TorchScript or an extension"),
        (changes_by_numpy, EXPORT_OBSTACLE or "NumPy or an extension changes"),
        (lists_tensors, "the step calls tensor"),
        (selects_by_values, "the shape of the result of masked_select changes"),
        (changes_weights, "changes a parameter"),
        (changes_weights_by_alias, "changes a parameter"),
        (has_bad_target, "out of range"),
        (counts_flops, "watches the step"),
        (differentiates_from_outside, "computed before the model is called"),
    ],
)
def test_torch_computes_what_a_replay_would_not_reproduce(compute, reason, with_half_unit):
    report = assert_as_torch(compute)
    assert any(reason in found for found in report.torch_steps | report.divided_steps), report
    assert not kernels.is_torch_tracing()


@pytest.mark.parametrize(
    ("owner", "name"), [(F, "silu"), (F, "softmax"), (torch.Tensor, "tanh"), (torch.Tensor, "norm")]
)
def test_a_wrapper_of_a_torch_function_runs_once(monkeypatch, owner, name):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda x, *args, **kwargs: original(2 * x, *args, **kwargs), raising=False)

    def compute(model, x, y, step, kept):
        return F.cross_entropy(F.softmax(F.silu(out := model(x)), 1).tanh(), y) + 0.01 * out.norm()

    (reason,) = assert_as_torch(compute).torch_steps
    assert reason.endswith(f".{name} was replaced")


def test_a_step_that_begins_before_the_model_is_followed_from_zero_grad():
    assert assert_as_torch(differentiates_from_outside).native_steps == STEPS - 1


def test_one_program_serves_all_lengths_after_the_first():
    def compute(model, x, y, step, kept):
        return plain(model, x[: 8 + step % 6], y[: 8 + step % 6], step, kept)

    report = assert_as_torch(compute, steps=24)
    assert (report.programs, report.torch_steps) == (2, {})


def test_a_loop_that_cannot_be_recorded_is_logged_ever_more_rarely(monkeypatch):
    logs, log_class = [], log.CallLog
    monkeypatch.setattr("manyhands.engine.tape.follow.step.CallLog", lambda *x: logs.append(None) or log_class(*x))
    train(lambda *args: (loss := plain(*args)).grad_fn and loss, accelerates=True, steps=100)
    assert 3 < len(logs) < 12


def test_least_recently_used_programs_are_evicted(monkeypatch):
    def compute(model, x, y, step, kept):
        return F.cross_entropy(model(x).roll([1] * (1 + step // 4), [0] * (1 + step // 4)), y)

    monkeypatch.setattr(store, "MAX_PROGRAMS", 2)
    assert assert_as_torch(compute, steps=24).programs == 6


@pytest.mark.parametrize("method", ["__init__", "run_forward", "_compare"])
def test_a_loop_goes_on_after_an_interrupt_in_backward(monkeypatch, method):
    def interrupt(*args, **kwargs):
        raise KeyboardInterrupt

    model = build_model()
    with mh.accelerate(model) as acceleration:
        loss = model(torch.randn(4, 9)).square().mean()
        with monkeypatch.context() as patch:
            patch.setattr(replay.TapeReplay, method, interrupt)
            with pytest.raises(KeyboardInterrupt):
                loss.backward()
        assert loss.item() > 0
        model(torch.randn(4, 9)).square().mean().backward()
    assert acceleration.report().native_steps == 1


def test_a_second_backward_pass_raises_as_in_torch():
    def compute(model, x, y, step, kept):
        loss = plain(model, x, y, step, kept)
        loss.backward()
        with pytest.raises(RuntimeError, match="a second time"):
            loss.backward()

    assert assert_as_torch(compute).native_steps == STEPS


@pytest.mark.parametrize("error", [1.02, float("nan")])
def test_a_wrong_kernel_changes_nothing_that_is_learned(monkeypatch, error):
    wrong = {"gelu_backward": lambda builder, results, g, x, **_: builder.assign(results[0], g * error)}
    monkeypatch.setattr(rules, "TABLES", (wrong, *rules.TABLES))
    report = assert_as_torch(plain)
    assert report.native_steps == 0
    assert all("a gradient differs from torch's" in reason for reason in report.torch_steps)


def test_a_smooth_model_is_held_to_the_tight_tolerance(monkeypatch):
    wrong = {"tanh_backward": lambda builder, results, g, y: builder.assign(results[0], g * (1 - y * y) * 1.003)}
    monkeypatch.setattr(rules, "TABLES", (wrong, *rules.TABLES))
    assert assert_as_torch(calls_parts).native_steps == 0


def test_steps_1_2_4_8_are_compared_with_torch(monkeypatch):
    compared, compare = [], replay.TapeReplay._compare
    monkeypatch.setattr(
        replay.TapeReplay, "_compare", lambda self, *x: compared.append(self.uses + 1) or compare(self, *x)
    )
    train(plain, accelerates=True, steps=20)
    assert compared == [1, 2, 4, 8, 16]


def test_a_program_whose_first_step_goes_to_torch_is_checked_on_its_own_data():
    def run_pass(native):
        if not own.statistics.torch_steps:
            native.leave_to_torch(Reason("first"))
        native.run(1.0)

    model, own = build_model(), follower.Follower(run_pass=run_pass)
    for _ in range(2):
        own.begin()
        model(torch.randn(4, 9)).square().mean().backward()
    own.close()
    assert (own.statistics.native_steps, own.statistics.torch_steps) == (1, {Reason("first"): 1})


def test_a_step_whose_work_has_no_kernels_is_left_to_torch():
    def compute(model, x, y, step, kept):
        return (
            model[0](x).expand(1000, -1, -1).cumsum(0).cummax(0).values.detach().mean()
            * model[4].bias.tanh().mean()
            / 1000
        )

    assert assert_as_torch(compute, steps=2).torch_steps == {"most of its work has no native kernel": 2}


def test_a_resumed_run_has_the_same_bits():
    def run(stops):
        torch.manual_seed(0)
        model = build_model()
        optimizer = torch.optim.Adam(model.parameters())
        for steps in stops:
            with mh.accelerate(model, optimizer):
                for _ in range(steps):
                    optimizer.zero_grad()
                    plain(model, torch.randn(16, 9), torch.randint(5, (16,)), 0, []).backward()
                    optimizer.step()
        return model.state_dict()

    torch.testing.assert_close(run([7]), run([3, 1, 3]), rtol=0, atol=0)


def test_batch_norm_sees_the_whole_batch_on_several_threads():
    def build():
        layers = nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.Tanh(), nn.AdaptiveAvgPool2d(1), nn.Flatten()
        return nn.Sequential(*layers)

    def compute(model, x, y, step, kept):
        return F.cross_entropy(model(torch.randn(16, 1, 20, 20) + torch.arange(16.0).view(-1, 1, 1, 1)), y)

    threads = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        assert assert_as_torch(compute, build=build, steps=3).native_steps == 3
    finally:
        torch.set_num_threads(threads)


def test_closing_undoes_everything_and_gives_pending_results_their_values():
    model = build_model()
    optimizer = torch.optim.Adam(model.parameters())
    state = lambda: [torch.Tensor.backward, *map(dict, map(vars, (optimizer, *model.modules())))]  # noqa: E731
    before = state()
    with mh.accelerate(model, optimizer):
        model(torch.randn(4, 9)).sum().backward()
        pending = model(torch.randn(4, 9))
    assert state() == before
    assert not torch.overrides.has_torch_function([pending])
    assert pending.is_cpu
    pending.sum().backward()


def test_an_accelerated_model_is_copied_and_saved_as_a_plain_one():
    model = build_model()
    with mh.accelerate(model) as acceleration:
        model(torch.randn(4, 9)).sum().backward()
        torch.save(model, file := io.BytesIO())
        for other in (copy.deepcopy(model), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
            other(torch.randn(4, 9)).sum().backward()
    assert acceleration.report().native_steps == 1


def test_a_saved_recurrent_layer_names_only_torchs_classes():
    model = nn.LSTM(3, 4)
    with mh.accelerate(model):
        torch.save(model, file := io.BytesIO())
    with torch.serialization.safe_globals([nn.LSTM]):
        assert torch.equal(torch.load(io.BytesIO(file.getvalue())).bias_hh_l0, model.bias_hh_l0)


def test_episodes_of_varying_lengths_soon_stop_being_logged(monkeypatch):
    def compute(model, x, y, step, kept):
        return sum(model[0](x).tanh().mean() for _ in range(1 + step))

    logs, finish = [], log.CallLog.finish
    monkeypatch.setattr(log.CallLog, "finish", lambda *args: logs.append(None) or finish(*args))
    assert assert_as_torch(compute, steps=30).programs == policy.MAX_UNUSED
    assert len(logs) < 10


def test_other_threads_are_left_alone():
    def compute(model, x, y, step, kept):
        loss = plain(model, x, y, step, kept)
        thread = threading.Thread(target=lambda: kept.append(model[0](x).sum().detach()))
        thread.start()
        thread.join(10)
        return loss

    assert assert_as_torch(compute).native_steps == STEPS


def test_report_names_what_torch_computes():
    def compute(model, x, y, step, kept):
        loss = F.cross_entropy(model(x).logcumsumexp(1).detach() + model[4].bias, y)
        return lists_tensors(model, x, y, step, kept) if step == LATE else loss

    lines = str(assert_as_torch(compute)).splitlines()
    assert lines[:2] == ["steps: 9 of 10 native, by 1 program", "  1 in torch, since the step calls tensor"]
    assert lines[-1] == "updates: 10 of 10 native"


@pytest.mark.parametrize("objects", [([nn.Identity()],), (nn.Identity(), "adam")])
def test_only_models_and_optimizers_are_accepted(objects):
    with pytest.raises(BadInput, match=r"mh.accelerate\(model, optimizer\)"):
        mh.accelerate(*objects)


def test_the_gradient_of_a_long_softmax_matches_float64():
    """The self-check has its wide tolerance here, so it would miss a small error."""
    torch.manual_seed(0)
    model, x, y = nn.Linear(8, 50_257), 6 * torch.randn(4, 8), torch.randint(50_257, (4,))
    exact = copy.deepcopy(model).double()
    F.cross_entropy(exact(x.double()), y).backward()
    with mh.accelerate(model) as acceleration:
        F.cross_entropy(model(x), y).backward()
        assert acceleration.report().native_steps == 1
    # A logit of up to 16 is rounded by about 1e-6, which is the relative error of its exponential.
    torch.testing.assert_close(model.bias.grad.double(), exact.bias.grad, rtol=1e-5, atol=0)


@pytest.mark.parametrize(
    ("ours", "exact_loss", "is_accepted"), [(-4.5e-7, 5e-7, True), (-4.5e-7, 0.3, False), (5e-7, 5e-7, False)]
)
def test_a_gradient_that_is_mostly_rounding_may_be_as_far_off_as_torchs(ours, exact_loss, is_accepted):
    def make(loss, gradient, dtype=torch.float32):
        return comparison.StepResults({0: torch.tensor(loss, dtype=dtype)}, {1: torch.tensor([gradient], dtype=dtype)})

    torchs, precise = make(5e-7, -4.77e-7), make(exact_loss, -5.06e-7, torch.float64)
    options = {"rough_values": (), "rough_gradients": (), "nudged": torchs, "precise": precise}
    assert bool(comparison.describe_difference(make(5e-7, ours), torchs, **options)) != is_accepted


@pytest.mark.parametrize("edited", [0, 1])
def test_a_column_of_a_batch_keeps_its_values_when_it_or_its_neighbor_is_edited(edited):
    def compute(model, x, _y, step, _kept):
        table = torch.randn(16, 3)
        result = model(x) + table[:, :1]
        table.numpy()[5, edited] += step > 5
        return (result.tanh() + table[:, :1]).square().mean()

    assert (assert_as_torch(compute).native_steps == STEPS) == bool(edited)


def test_tests_of_the_counts_in_a_dict_are_part_of_the_program():
    class Counts(nn.Linear):
        def forward(self, batch):
            rates = super().forward(batch["counts"].log1p())
            is_valid = (batch["counts"] % 1 == 0).all()
            return rates.tanh().mean() * is_valid

    def compute(model, _x, y, step, _kept):
        return model({"labels": y, "counts": torch.randint(9, (16, 600)) + 0.5 * (step == 7)})

    report = assert_as_torch(compute, build=lambda: Counts(600, 2))
    assert report.native_steps == STEPS
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MANYHANDS_DISABLE", "batch_features")
        assert assert_as_torch(compute, build=lambda: Counts(600, 2)).operators == report.operators - 4
