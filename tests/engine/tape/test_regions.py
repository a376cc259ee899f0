"""The parts of a step around what cannot be deferred are native, and autograd cannot tell."""

import functools
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.replay.regions.programs import BackwardProgram
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import LATE, STEPS, assert_as_torch
from tests.torch_versions import needs_torchscript

pytestmark = needs_library


@pytest.fixture(autouse=True)
def passes(monkeypatch):
    """The backward programs of regions that have run."""
    found, compute = [], BackwardProgram.compute
    monkeypatch.setattr(BackwardProgram, "compute", lambda self, *args: found.append(self) or compute(self, *args))
    with without_budget(), without_periodic_checks():
        yield found


def build_blocks():
    blocks = (nn.Sequential(nn.Linear(9, 24), nn.GELU(), nn.Dropout(0.2), nn.Linear(24, 9)) for _ in range(3))
    return nn.ModuleList([*blocks, nn.LSTM(9, 9, batch_first=True)])


def custom_function(model, x, y, step, kept):
    return F.cross_entropy(model[1](Reverse.apply(model[0](x))), y)


def selected_rows(model, x, y, step, kept):
    return model[1](model[0](x)[torch.arange(len(x)) < 1 + step % 4]).square().mean()


def hook_on_an_inner_result(model, x, y, step, kept):
    inner = model[0](x)
    outer = model[1](inner) + inner
    inner.register_hook(lambda gradient: kept.append(gradient) or -gradient)
    return F.cross_entropy(outer, y)


def hook_on_a_parameter(model, x, y, step, kept):
    with model[0][0].weight.register_hook(lambda gradient: gradient / 2):
        F.cross_entropy(model[0](x), y).backward()


def adversaries(model, x, y, step, kept):
    fake = model[0](x)
    model[1](fake.detach()).square().mean().backward()
    with torch.no_grad():
        model[1][3].weight.mul_(0.9)
    return F.cross_entropy(model[1](fake), y)


def two_heads(model, x, y, step, kept):
    first, second = (lambda trunk: (model[1](trunk).mean(), model[2](trunk).exp().mean()))(model[0](x))
    first.backward(retain_graph=True)
    assert model[2][0].weight.grad is None
    return second


def several_calls_in_flight(model, x, y, step, kept):
    return sum(Reverse.apply(model[0](x[:rows]) * (step + rows)).sin().mean() for rows in (2, 5, 3))


def one_of_several_outputs(model, x, y, step, kept):
    output, (_, cell) = model[3](model[0](x)[None].expand(2, -1, -1))
    loss = Reverse.apply(output if step % 2 else cell).square().mean()
    loss.backward(retain_graph=True)
    return loss


def packed(model, x, y, step, kept):
    sequences = pack_padded_sequence(model[0](x[:6].view(2, 3, 9)), [3, 1 + step % 3], batch_first=True)
    return model[1](model[3](sequences)[0].data).square().mean()


def checkpointed(model, x, y, step, kept, *, is_reentrant=False):
    x = model[0](x)
    for block in model[1:3]:
        x = checkpoint(block, x, use_reentrant=is_reentrant)
    return F.cross_entropy(x, y)


def reentrant(*args):
    return checkpointed(*args, is_reentrant=True)


DIVIDED = [
    *(custom_function, selected_rows, hook_on_an_inner_result, hook_on_a_parameter, adversaries, two_heads),
    *(several_calls_in_flight, one_of_several_outputs, packed, checkpointed, reentrant),
]


@pytest.mark.parametrize("varies", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.parametrize("compute", DIVIDED)
def test_regions_learn_what_torch_learns(compute, varies, passes, monkeypatch):
    monkeypatch.setenv("MANYHANDS_DISABLE", "packed_sequences")  # or so small a layer would not divide its step

    def run(model, x, y, step, kept):
        return compute(model, x[step * varies :], y[step * varies :], step, kept)

    report = assert_as_torch(run, build=build_blocks)
    assert report.native_steps >= STEPS - 2, report
    assert len(passes) >= STEPS - 3, report


@pytest.mark.parametrize("batched", [False, True])
def test_a_region_can_be_differentiated_twice_or_in_batches(batched):
    def compute(model, x, y, step, kept):
        inner = model[0](x)
        outer = Reverse.apply(model[1](inner))
        if step < LATE:
            return outer.square().mean()
        seeds = torch.randn(*[3] * batched, *outer.shape)
        gradient, _ = torch.autograd.grad(
            outer,
            [inner, model[0][0].bias],
            seeds,
            create_graph=not batched,
            retain_graph=True,
            is_grads_batched=batched,
        )
        return (gradient * outer).square().mean()

    assert assert_as_torch(compute, build=build_blocks).native_steps >= LATE


def replaces_data(model, x, y, step, kept):
    inner = model[0](x)
    outer = Reverse.apply(inner.sin())
    for tensor in (x, inner, model[0][3].weight):  # torch has saved the first two, and a view of the last
        tensor.data = tensor.data * 0.9
    return F.cross_entropy(outer, y)


def refills_an_array_in_a_checkpoint(model, x, y, step, kept):
    x = model[0](x)
    factors = torch.empty_like(x)
    array = factors.numpy()

    def function(x, factor):
        array.fill(factor)
        return model[1](x * factors)

    for factor in (0.5, 2.0):
        x = checkpoint(function, x, factor, use_reentrant=False)
    return F.cross_entropy(x, y)


def refills_noise_in_a_checkpoint(model, x, y, step, kept):
    noise, x = torch.empty(9), model[0](x)
    for _ in range(2):
        x = checkpoint(lambda x: model[1](x * noise.normal_()), x, use_reentrant=False)
    return F.cross_entropy(x, y)


def perturbs_its_input(model, x, y, step, kept):
    (gradient,) = torch.autograd.grad(custom_function(model, x.requires_grad_(), y, step, kept), x)
    return custom_function(model, x.detach() + gradient, y, step, kept)


def trains_in_turn(model, x, y, step, kept):
    loss = F.cross_entropy(model[1](model[0](x)), y)
    loss.backward(inputs=list(model[0].parameters()), retain_graph=True)
    with torch.no_grad():
        model[0][3].weight.mul_(0.9)
    loss.backward(inputs=list(model[1].parameters()))


def penalizes_after_new_noise(model, x, y, step, kept):
    out = Reverse.apply((model[0](x.requires_grad_()) + (noise := torch.randn(9))).tanh())
    noise.normal_()
    return torch.autograd.grad(out.sum(), x, create_graph=True)[0].square().mean()


@pytest.mark.parametrize(
    "compute",
    [
        replaces_data,
        refills_an_array_in_a_checkpoint,
        refills_noise_in_a_checkpoint,
        perturbs_its_input,
        trains_in_turn,
        penalizes_after_new_noise,
    ],
)
def test_the_loop_may_do_what_torch_allows_between_a_region_and_its_backward_pass(compute):
    assert_as_torch(compute, build=build_blocks, steps=4)


@pytest.mark.parametrize("first_step", [0, LATE])
def test_a_function_may_be_bound_before_the_engine_starts(first_step):
    reverse = Reverse.apply

    def compute(model, x, y, step, kept):
        return F.cross_entropy(model[1](reverse(model[0](x)) if step >= first_step else model[0](x)), y)

    assert_as_torch(compute, build=build_blocks)


def test_a_second_derivative_after_an_uncounted_edit_raises():
    model, x = build_blocks()[0], torch.randn(4, 9, requires_grad=True)
    with mh.accelerate(model):
        Reverse.apply(model(x)).sum().backward()  # the logged step keeps torch's graph
        loss = Reverse.apply(model(x)).sum()
        model[0].bias.data.add_(1)
        with pytest.raises(RuntimeError, match="as they were in its forward pass"):
            torch.autograd.grad(loss, x, create_graph=True)


def test_autograd_rejects_a_changed_weight_and_a_second_pass():
    model = build_blocks()[0]
    with mh.accelerate(model):
        for _ in range(2):
            loss = Reverse.apply(model(torch.randn(4, 9))).sum()
            loss.backward()
        with pytest.raises(RuntimeError, match="a second time"):
            loss.backward()
        loss = Reverse.apply(model(torch.randn(4, 9))).sum()
        with torch.no_grad():
            model[3].weight.add_(1)
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()


@pytest.mark.parametrize("late", [Reverse.apply, torch.sin, lambda x: x * len(str(x.shape)), lambda x: x[x[:, 0] < 99]])
def test_a_checkpointed_function_may_change(late):
    def compute(model, x, y, step, kept):
        def function(x):
            return model[2](late(model[1](x)) if step == LATE else model[1](x))

        return F.cross_entropy(checkpoint(function, model[0](x), use_reentrant=False), y)

    assert assert_as_torch(compute, build=build_blocks).native_steps >= STEPS - 1


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_activations_live_until_backward_unless_they_are_checkpointed(is_checkpointed, monkeypatch):
    storages, plan_move = weakref.WeakSet(), Executable.plan_move

    def plan_noted_move(program, own, tensors):
        allocated = w.each(torch.Tensor.untyped_storage, w.list_of(*map(program.plan_holder, program.results)))
        return w.do(plan_move(program, own, tensors), w.call(storages.update, allocated))

    monkeypatch.setattr(Executable, "plan_move", plan_noted_move)
    first, wide = nn.Linear(2, 2), nn.Sequential(nn.Linear(2, 500), nn.Tanh(), nn.Linear(500, 2))
    call = functools.partial(checkpoint, wide, use_reentrant=False) if is_checkpointed else wide
    losses = []
    with mh.accelerate(first, wide):
        for _ in range(3):
            gc.disable()
            try:
                storages.clear()
                losses.append(Reverse.apply(call(first(torch.randn(10, 2)))).sum())
                held_B = sum(storage.nbytes() for storage in storages)
                losses[-1].backward()
                left = len(set(storages) - {losses[-1].untyped_storage()})
            finally:
                gc.enable()
    assert (0 < held_B < 1000, held_B >= 10 * 500 * 4, left) == (is_checkpointed, not is_checkpointed, 0)


@pytest.mark.parametrize("context", [torch.no_grad, torch.inference_mode])
def test_calls_without_gradients_are_native(context):
    def compute(model, x, y, step, kept):
        with context():
            kept.append(model.train(step < LATE)(x[step:] + 1))
        assert kept[-1].is_inference() is (context is torch.inference_mode)
        return F.cross_entropy(model.train()(x), y)

    report = assert_as_torch(compute)
    assert (report.native_steps, report.native_evaluations) == (STEPS, STEPS)


@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*deprecated")
def test_a_model_can_be_traced_without_gradients():
    model, x = build_blocks()[0].eval(), torch.randn(4, 9)
    expected = model(x)
    with mh.accelerate(model), torch.no_grad():
        assert torch.equal(torch.jit.trace(model, -x)(x), expected)


def test_a_frozen_backbone_that_the_loop_calls_is_a_region():
    def build():
        return nn.Sequential(build_blocks()[0].requires_grad_(False), nn.Linear(9, 5))

    report = assert_as_torch(lambda model, x, y, *_: F.cross_entropy(model[1](model[0](x)), y), build=build)
    assert (report.programs, report.native_steps) == (2, STEPS)


def test_layers_that_are_trained_in_turn_keep_their_programs():
    def compute(model, x, y, step, kept):
        model[1].requires_grad_(bool(step % 2))
        return F.cross_entropy(model[1](model[0](x)), y)

    report = assert_as_torch(compute, build=build_blocks)
    assert (report.programs, report.native_steps) == (2, STEPS)


def test_an_idle_thread_keeps_no_region_from_being_recorded():
    def compute(model, x, y, step, kept):
        return Reverse.apply(model(x.view(4, 4, 9))).square().mean()

    with ThreadPoolExecutor(1) as pool, without_budget():
        pool.submit(int).result()
        report = assert_as_torch(compute, build=lambda: nn.TransformerEncoderLayer(9, 3, 8))
    assert report.native_steps >= STEPS - 1
