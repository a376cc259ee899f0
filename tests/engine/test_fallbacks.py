"""When in doubt, the answer is torch's own: under `mh.accelerate`, `mh.join` and `mh.train` alike."""

import contextlib
import copy
import functools

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.checkpoint import CheckpointError, checkpoint
from torch.utils.flop_counter import FlopCounterMode

import manyhands as mh
from manyhands._internal import comparison, timing
from manyhands.engine.operators.convolution import module as convolution
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.tape.follow.single_calls import dispatch
from manyhands.engine.tape.follow.single_calls.products import LargeProducts
from manyhands.engine.tape.replay import check
from manyhands.engine.tape.replay.regions import recording
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library
from tests.scripts.user_loop.running import count_native_nodes

pytestmark = needs_library

#: The smallest square layer that gets a native kernel on one thread.
WIDE = 1456
ROWS, STEPS = 8, 8


@pytest.fixture(autouse=True)
def one_seeded_thread():
    torch.manual_seed(0)
    with timing.use_torch_threads(1):
        yield


class Model(nn.Module):
    """Computes ``function(layer, hidden, x)`` between two linear layers."""

    def __init__(self, width, build_layer, function):
        super().__init__()
        self.first, self.layer, self.last = nn.Linear(8, width), build_layer(), nn.Linear(16, 4)
        self.function = function

    def forward(self, x):
        return self.last(self.function(self.layer, self.first(x), x).reshape(len(x), -1, 16).mean(1))


def recompute_linear(layer, h, x):
    return checkpoint(layer, h, use_reentrant=False).tanh()


def recompute_gru(layer, h, x):
    return checkpoint(layer, h.view(ROWS, 32, 16)[:, : 16 + int((x > 1).sum())], use_reentrant=False)[0]


def mark_holes(layer, h, x):
    y = layer(h.view(ROWS, 32, 16, 16) * (torch.arange(16) > 6))
    return y.masked_fill((y == 0).all(1, keepdim=True), 5)


def put_token(layer, h, x):
    h = h.view(ROWS, 8, 16).sin()
    h[x > 0] = layer.bias
    return checkpoint(layer, h, use_reentrant=False)


def differentiate_attention(layer, h, x):
    h = h.view(ROWS, 4, 16)
    if not h.requires_grad:
        return h
    with sdpa_kernel(SDPBackend.MATH):
        y = layer(h)
    return torch.autograd.grad(y[..., 0].sum(), h, create_graph=True)[0]


def ask_teacher(layer, h, x):
    with torch.no_grad():
        y = layer.eval()(h.view(ROWS, 4, 16), -0.1 * (torch.arange(4) - torch.arange(4)[:, None]).abs())
    return h * y.flatten(1)


build_encoder = functools.partial(nn.TransformerEncoderLayer, 16, 2, 16, dropout=0.0, batch_first=True)
MODELS = {
    recompute_linear: (WIDE, functools.partial(nn.Linear, WIDE, WIDE)),
    recompute_gru: (512, functools.partial(nn.GRU, 16, 16, batch_first=True)),
    mark_holes: (32 * 256, functools.partial(nn.Conv2d, 32, 32, 3, padding=1, bias=False)),
    put_token: (128, functools.partial(nn.Linear, 16, 16)),
    differentiate_attention: (64, build_encoder),
    ask_teacher: (64, build_encoder),
}


def train(function, way, engine):
    """Return how much each parameter has changed."""
    torch.manual_seed(0)
    model = Model(*MODELS[function], function)
    data, before = (torch.randn(ROWS * STEPS, 8), torch.randint(4, (ROWS * STEPS,))), copy.deepcopy(model.state_dict())
    plan, optimizer = mh.Plan(workers=1, threads=1, engine=engine), torch.optim.SGD(model.parameters(), 0.1)
    with contextlib.ExitStack() as stack:
        if way == "train":
            mh.train(mh.Task(model=model, data=data, batch_size=ROWS, epochs=1, optimizer="sgd(lr=0.1)"), plan)
        elif way == "join":
            stack.enter_context(mh.join(plan)).prepare(model, optimizer)
        elif engine == "native":
            stack.enter_context(mh.accelerate())
            if way == "replace":
                mh.operators.replace(model)
        for x, y in () if way == "train" else zip(*(x.split(ROWS) for x in data), strict=True):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
    return {name: x - before[name] for name, x in model.state_dict().items()}


def assert_same_training(function, way):
    expected = train(function, way, "eager")
    with without_periodic_checks():
        # The weights are about 1, and their changes have the rounding of those.
        torch.testing.assert_close(train(function, way, "native"), expected, rtol=1e-3, atol=1e-6)


@pytest.mark.wide
@pytest.mark.covering
@pytest.mark.parametrize("way", ["accelerate", "replace", "join", "train"])
@pytest.mark.parametrize("function", MODELS)
def test_each_way_in_learns_what_torch_does(function, way):
    assert_same_training(function, way)


def test_torch_takes_over_from_a_backward_program_that_fails(monkeypatch):
    monkeypatch.setattr(recording, "_check_shapes", lambda *_: None)
    with without_budget():
        assert_same_training(put_token, "accelerate")


@pytest.mark.parametrize("reentrant", [False, True])
def test_both_passes_of_a_checkpoint_have_torchs_bits(reentrant):
    layer, x = nn.GRU(16, 16), torch.randn(20, 4, 16, requires_grad=True)
    results = []
    for model in (nn.Module(), layer):
        with use_native_layers(model):
            x.grad = None
            (y := checkpoint(layer, x, use_reentrant=reentrant)[0]).sum().backward()
            results.append((y, x.grad))
            assert count_native_nodes(layer(x)[0]) == (model is layer)
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_a_mode_may_watch_only_the_forward_pass_of_a_checkpointed_operator():
    layer, x = mh.operators.Linear(8, 8, algorithm="blocked"), torch.randn(8, 8, requires_grad=True)
    with FlopCounterMode(display=False):
        y = checkpoint(layer, x * 1, use_reentrant=False)
    y.backward(torch.eye(8))
    assert torch.equal(x.grad, layer.weight)


def test_products_that_end_before_their_recomputation_raise():
    layer = nn.Linear(256, 256)
    with use_native_layers(layer, LargeProducts()):
        y = checkpoint(layer, torch.randn(8, 256, requires_grad=True), use_reentrant=False)
    with pytest.raises(CheckpointError):
        y.sum().backward()


@pytest.mark.covering
@pytest.mark.parametrize("bidirectional", [False, True])
@pytest.mark.parametrize("layout", ["time", "batch", "packed"])
@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU, nn.RNN])
def test_a_single_recurrent_layer_has_torchs_results_and_masks(kind, layout, bidirectional):
    layer = kind(8, 48, 2, batch_first=layout == "batch", dropout=0.3, bidirectional=bidirectional)
    x, results = torch.randn(24, 20, 8), []
    x = pack_padded_sequence(x, range(5, 25), enforce_sorted=False) if layout == "packed" else x
    for model in (nn.Module(), layer):
        torch.manual_seed(1)
        with use_native_layers(model):
            y, state = layer(x)
        y = y.data if layout == "packed" else y
        assert bool(count_native_nodes(y)) == (model is layer)
        results.append((y, state, torch.autograd.grad(y.square().mean(), list(layer.parameters())), torch.rand(1)))
    torch.testing.assert_close(*results)


# -- checks ------------------------------------------------------------------------------------------------------------


def differentiate(model, x):
    model.zero_grad()
    model(x).square().mean().backward()
    return [p.grad.clone() for p in model.parameters()]


def test_no_kernel_computes_the_layers_of_a_program_that_has_failed_its_check(monkeypatch):
    model, x = nn.Sequential(nn.Conv2d(64, 64, 3), nn.Tanh()), torch.randn(4, 64, 18, 18)
    expected, describe = differentiate(model, x), comparison.describe_difference
    with use_native_layers(model):
        assert count_native_nodes(model(x)) == 1
    monkeypatch.setattr(
        comparison, "describe_difference", lambda a, b, **k: "wrong" if a.gradients else describe(a, b, **k)
    )
    with without_budget(), mh.accelerate(model) as acceleration:
        for _ in range(6):
            torch.testing.assert_close(differentiate(model, x), expected, rtol=0, atol=0)
        with torch.autograd.profiler.profile(use_kineto=False):  # no step is followed here
            assert count_native_nodes(model(x)) == 0
    assert acceleration.report().native_steps == 0


def test_a_single_call_with_a_wrong_gradient_is_left_to_torch(monkeypatch):
    layer, x = nn.Conv2d(64, 64, 3), torch.randn(4, 64, 18, 18)
    expected, backward = differentiate(layer, x), convolution._ConvolutionFunction.backward
    monkeypatch.setattr(dispatch, "_verdicts", {})
    monkeypatch.setattr(convolution._ConvolutionFunction, "backward", lambda ctx, dy: backward(ctx, 1.01 * dy))
    with use_native_layers(layer):
        torch.testing.assert_close(differentiate(layer, x), expected, rtol=0, atol=0)


@pytest.mark.parametrize("noise", [0, 1])
@pytest.mark.parametrize("scale", [1, 1000])
def test_a_right_program_passes_its_checks_at_a_minimum(scale, noise):
    x, model = torch.randn(500, 16), nn.Linear(16, 4)
    y = scale * (x @ torch.randn(16, 4) + noise * torch.randn(500, 4))
    best = torch.linalg.lstsq(F.pad(x, (0, 1), value=1).double(), y.double()).solution
    model.load_state_dict({"weight": best[:-1].T, "bias": best[-1]})
    with mh.accelerate(model) as acceleration:
        for _ in range(5):
            F.mse_loss(model(x), y).backward()
    assert acceleration.report().native_steps == 5


def test_a_gradient_that_torch_rounds_badly_may_match_float64_instead(monkeypatch):
    """As for a bias before BatchNorm on MNIST, where the error depends on the processor's way of adding."""
    model, x, original = nn.Sequential(nn.Linear(8, 8), nn.Tanh()), torch.randn(4, 8), check.differentiate
    dtypes = set()

    def add_bias(*args, **kwargs):
        gradients = original(*args, **kwargs)
        dtypes.update(g.dtype for g in gradients.values())
        return {n: g + 0.1 * (g.dtype is torch.float32) for n, g in gradients.items()}

    with mh.accelerate(model) as acceleration:
        differentiate(model, x)
        monkeypatch.setattr(check, "differentiate", add_bias)
        for _ in range(7):
            differentiate(model, x)
    assert dtypes == {torch.float32, torch.float64}
    assert acceleration.report().native_steps == 8


@pytest.mark.parametrize(("value", "is_right"), [(1.0, True), (2.0, True), (1.5, False), (3.0, False)])
def test_float64_does_not_widen_the_tolerance(value, is_right):
    actual, expected, precise = (comparison.StepResults({}, {0: torch.full((4,), x)}) for x in (value, 1.0, 2.0))
    difference = comparison.describe_difference(actual, expected, precise=precise)
    assert (not difference) == is_right


# -- torch's own choices -----------------------------------------------------------------------------------------------


def test_a_late_choice_of_the_attention_kernel_has_torchs_effect():
    layer, x, strides = nn.Linear(8, 8), torch.randn(2, 5, 3, 8), []
    for context in (contextlib.nullcontext, mh.accelerate):
        with context():
            for backend in [SDPBackend.FLASH_ATTENTION] * 3 + [SDPBackend.MATH] * 3:
                with sdpa_kernel(backend):
                    y = F.scaled_dot_product_attention(*[layer(x).transpose(1, 2)] * 3)
                y.sum().backward()
                strides.append(y.stride())
    assert strides[:6] == strides[6:]
    assert strides[0] != strides[5]


@pytest.mark.parametrize("context", [torch.no_grad, torch.inference_mode, torch.enable_grad])
def test_attention_modules_keep_their_fast_path(context):
    encoder = nn.TransformerEncoder(build_encoder(), 2).eval().requires_grad_(False)
    x, bias, padding = torch.randn(2, 4, 16), torch.rand(4, 4).triu(1), torch.arange(4) >= torch.tensor([[0], [3]])

    def evaluate():
        return encoder(x, bias), encoder.layers[0](x, bias), encoder.layers[0].self_attn(x, x, x, padding, False)

    with context():
        expected = evaluate()
        with without_budget(), mh.accelerate():
            torch.testing.assert_close([evaluate() for _ in range(4)], [expected] * 4, rtol=0, atol=0, equal_nan=True)


def test_a_printed_loss_names_its_node():
    with mh.accelerate(model := nn.Linear(2, 2)):
        (loss := model(torch.ones(1, 2)).square().sum()).backward()
    assert str(loss).endswith("grad_fn=<ReplayedStepBackward>)")
