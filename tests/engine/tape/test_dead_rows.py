"""A replayed step leaves out exactly the rows that nothing reads, and all that a script sees is torch's."""

import contextlib
import math
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal import timing
from manyhands.engine.tape.compile import executable
from manyhands.engine.tape.lower.dead_rows import needs
from tests.engine.tape.databases import without_budget
from tests.engine.tape.programs import assert_all_close, needs_library

pytestmark = needs_library

WIDTH, WORDS = 32, 40
CHANGING, FIXED = [(3, 12), (4, 14), (5, 11), (2, 30), (4, 9), (3, 40)], [(4, 26)] * 5


@pytest.fixture(autouse=True)
def fewer_threads_than_heads():
    with timing.use_torch_threads(2):
        yield


class Tokens(nn.Module):
    """Runs named `LAYERS` and one of the `HEADS`, which take new linear layers from `project`."""

    def __init__(self, layers, head):
        super().__init__()
        self.layers, self.head = layers, head
        self.embedding = nn.Embedding(WORDS, WIDTH)
        self.linears = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3 * len(layers) + 3))
        self.joint = nn.Linear(WIDTH, 3 * WIDTH)
        self.stock = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, activation="gelu", batch_first=True)
        self.gate = nn.Parameter(torch.arange(50.0)[:, None] % 2)
        self.epsilon, self.seen = 1e-6, []

    def project(self, x):
        return next(self.unused)(x)

    def forward(self, words, mask):
        self.unused, self.mask, self.labels = iter(self.linears), mask, (words % WIDTH).masked_fill(~mask, -100)
        x = self.project(self.embedding(words))
        for name in self.layers:
            x = LAYERS[name](self, x)
        return HEADS[self.head](self, self.project(x))


def split_heads(x):
    return x.unflatten(2, (2, -1)).transpose(1, 2)


def attend(m, x, mask=None, **options):
    y = F.scaled_dot_product_attention(*(split_heads(m.project(x)) for _ in range(3)), mask, **options)
    return x + y.transpose(1, 2).flatten(2)


def attend_written_out(m, x):
    q, k, v = map(split_heads, m.joint(x).chunk(3, 2))
    q = torch.cat([-q[..., 8:], q[..., :8]], -1)
    weights = (q @ k.mT / 4.0).masked_fill(~m.mask[:, None, None], -1e9).softmax(-1)
    return (weights @ v).transpose(1, 2).flatten(2)


def hide_future_and_padding(m):
    is_visible = m.mask[:, None, None] & torch.ones(m.mask.shape[1], m.mask.shape[1], dtype=torch.bool).tril()
    return torch.where(is_visible, 0.0, torch.finfo().min)


def overwrite_first(m, x):
    y = m.project(x)
    y[:, 0] = x[:, -1]
    return y


def edit_mask(m, x):
    weights = (x[..., :1] > 0.3).float()
    y = m.project(m.project(x).tanh()) * weights
    weights.data.fill_(1)
    return x + y


def mask_unseen_by_autograd(m, x):
    y = m.project(m.project(x).tanh())
    y.data.mul_(x[..., :1] > 0.3)
    return y


def normalize(x):
    mean = x.mean(-1, keepdim=True)
    return (x - mean) / ((x - mean).pow(2).mean(-1, keepdim=True) + 1e-12).sqrt()


class LeaksInput(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x * 1

    @staticmethod
    def backward(ctx, gradient):
        return gradient + ctx.saved_tensors[0] / 100


LAYERS = {
    "attention": lambda m, x: attend(m, x, m.mask[:, None, None]),
    "attention with dropout": lambda m, x: attend(m, x, m.mask[:, None, None], dropout_p=0.2),
    "causal": lambda m, x: attend(m, x, is_causal=True),
    "causal by a mask": lambda m, x: attend(m, x, hide_future_and_padding(m), dropout_p=0.1),
    "weak mask": lambda m, x: attend(m, x, m.mask[:, None, None] * 3.0),
    "unmasked": attend,
    "written out": attend_written_out,
    "stock": lambda m, x: m.stock(x, src_key_padding_mask=~m.mask),
    "feed-forward": lambda m, x: F.layer_norm(x + F.dropout(m.project(F.gelu(m.project(x))), 0.1), [WIDTH]),
    "rms": lambda m, x: (y := m.project(x)) * torch.rsqrt(y.pow(2).mean(-1, keepdim=True) + m.epsilon),
    "variance": lambda m, x: (y := m.project(x)) / (y.var(-1, keepdim=True) + m.epsilon).sqrt(),
    "rms of a copy": lambda m, x: (y := m.project(x)) * m.gate[1] * (y.clone().pow(2).mean(-1, True) + 1e-6).rsqrt(),
    "centered": lambda m, x: normalize(m.project(x).sigmoid()),
    "inverse powers": lambda m, x: x * ((m.project(x).pow(2).sum(-1, True) + 1e-19).rsqrt().pow(3).pow(2)).tanh(),
    "in place": lambda m, x: m.project(x).add_(x).tanh_(),
    "time first": lambda m, x: m.project(x.transpose(0, 1).contiguous()).transpose(0, 1),
    "stacked": lambda m, x: torch.stack([m.project(x), x], 2).sum(2),
    "dropped samples": lambda m, x: x + m.project(x) * x.new_empty(len(x), 1, 1).bernoulli_(0.5),
    "routed": lambda m, x: torch.where(x[..., :1] > 0.3, m.project(x), m.project(x)),
    "unit length": lambda m, x: (y := m.project(x)) / y.pow(2).sum(-1, keepdim=True).sqrt(),
    "shifted": lambda m, x: torch.cat([x[:, :1], m.project(x)[:, :-1]], 1),
    "over tokens": lambda m, x: x + m.project(x).softmax(1),
    "over samples": lambda m, x: x - m.project(x).mean(0),
    "reinterpreted": lambda m, x: m.project(x).view(x.shape[1], len(x), WIDTH).transpose(0, 1),
    "similarities": lambda m, x: (m.project(x) @ m.project(x).mT).tanh() @ x / 9,
    "learned zeros": lambda m, x: x + m.project(x) * m.gate[: x.shape[1]],
    "overwritten": overwrite_first,
    "edited mask": edit_mask,
    "straight through": mask_unseen_by_autograd,
    "custom function": lambda m, x: LeaksInput.apply(m.project(x)),
    "kept": lambda m, x: m.seen.append(x.detach()) or x,
    "read": lambda m, x: m.seen.append(torch.tensor(x[:, -1].square().sum().item())) or x,
}
HEADS = {
    "first": lambda m, x: x[:, 0].square().mean(),
    "last": lambda m, x: x[:, -1].square().mean(),
    "strided": lambda m, x: x[1:, 2::3, 4:].square().mean(),
    "pooled": lambda m, x: (x * m.mask[..., None].expand(x.shape).float()).sum(1).square().mean(),
    "filled": lambda m, x: x.masked_fill(~m.mask[..., None], 1).square().mean(),
    "indexed": lambda m, x: x[torch.arange(len(x)), m.mask.sum(1) - 3].square().mean(),
    "selected": lambda m, x: x[m.mask].square().mean(),
    "labels": lambda m, x: F.cross_entropy(x.flatten(0, 1), m.labels.flatten()),
    "next labels": lambda m, x: F.cross_entropy(x[:, :-1].flatten(0, 1), m.labels[:, 1:].flatten()),
    "labels in a plane": lambda m, x: F.cross_entropy(x.transpose(1, 2), m.labels),
    "smoothed labels": lambda m, x: F.cross_entropy(x.flatten(0, 1), m.labels.flatten(), label_smoothing=0.1),
    "all": lambda m, x: x.square().mean(),
}


def observe(layers, head, sizes, *, pads_left=False, is_region=False, before_step=lambda model, step: None):
    torch.manual_seed(0)
    model = Tokens(layers, head)
    for step, (rows, length) in enumerate(sizes):
        before_step(model, step)
        mask = torch.arange(length) < torch.randint(2, length, (rows, 1))
        mask = mask.flip(1) if pads_left else mask
        model.zero_grad()
        loss = model(torch.randint(1, WORDS, mask.shape) * mask, mask)
        if is_region:
            loss.register_hook(lambda gradient: gradient * 2)
        loss.backward()
        model.seen += loss.detach(), torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
    model.seen.append(torch.rand(1))
    return model


def list_flags(code):
    return [x.arguments[-1] for x in code if getattr(x, "name", "") == "matrix_product" and x.arguments[-1]]


@contextlib.contextmanager
def skip_small_rows():
    """Accelerate, with flags for products of any size, which stay readable after the step."""

    def place(code, kept, original=executable.Placement, **options):
        return original(code, {*kept, *(x.buffer for x in list_flags(code))}, **options)

    limits = mock.patch.multiple(needs, MIN_WORK=0, MIN_WIDTH=8)
    with limits, mock.patch.object(executable, "Placement", place), without_budget(), mh.accelerate() as acceleration:
        yield acceleration


def compare(*args, **options):
    """Assert that a training is torch's; return the last step's mask, and the live rows of its products."""
    expected = observe(*args, **options)
    with skip_small_rows() as acceleration:
        model = observe(*args, **options)
        program = (newest := acceleration._follower.newest) and newest.recording.program
        flags = [program.to_tensor(x).flatten() > 0 for x in list_flags(program.code)] if program else []
    assert_all_close(model.seen, expected.seen, 1e-4)
    report = acceleration.report()
    assert not [x for x in report.reasons if "from torch" in x.reason or "mask of its rows" in x.reason]
    return model.mask, flags, report


@pytest.mark.parametrize("sizes", [CHANGING, FIXED], ids=["changing", "fixed"])
@pytest.mark.parametrize("attention", ["attention", "attention with dropout"])
def test_classifier_computes_no_padding_and_one_token_of_its_last_layer(attention, sizes):
    mask, flags, _ = compare([attention, "feed-forward"] * 2, "first", sizes)
    first = (torch.arange(mask.shape[1]) == 0).expand_as(mask)
    expected = [*[mask] * 6, first, mask, mask, *[first] * 3]
    assert [x.tolist() for x in flags] == [x.flatten().tolist() for x in expected]


@pytest.mark.parametrize("pads_left", [False, True])
@pytest.mark.parametrize("head", ["pooled", "filled", "selected", "labels", "labels in a plane"])
def test_padding_is_dead_under_each_kind_of_head(head, pads_left):
    mask, flags, _ = compare(
        ["written out", "rms", "variance", "in place", "stock"], head, CHANGING, pads_left=pads_left
    )
    assert [int(x.sum()) for x in flags] == [int(mask.sum())] * 10


@pytest.mark.parametrize("threads", [1, 3, 16])
def test_causal_model_needs_no_token_after_the_last_that_has_a_label(threads):
    with timing.use_torch_threads(threads):
        mask, flags, _ = compare(["causal"] * 2, "next labels", CHANGING)
    assert [x.tolist() for x in flags] == [F.pad(mask[:, 1:], (0, 1)).flatten().tolist()] * 8


@pytest.mark.wide
def test_evaluation_holds_the_mask_of_one_layer_at_a_time():
    length, programs = 512, []
    words, mask = torch.ones(2, length, dtype=torch.int64), (torch.arange(length) < 400).repeat(2, 1)
    is_visible = mask[:, None, None].repeat(1, 1, length, 1)
    layer = mock.patch.dict(LAYERS, square=lambda m, x: attend(m, x, is_visible))

    def compile_program(program, *args, original=executable.Executable.__init__, **options):
        programs.append(program)
        original(program, *args, **options)

    with (
        layer,
        mock.patch.object(executable.Executable, "__init__", compile_program),
        skip_small_rows(),
        torch.no_grad(),
    ):
        model = Tokens(["square"] * 8, "pooled").eval()
        for _ in range(4):
            model(words, mask)
    assert list_flags(programs[-1].code)
    assert programs[-1].arena_B < 4 * is_visible.float().nbytes  # of eight masks, with all activations


@pytest.mark.parametrize("layer", LAYERS)
def test_each_layer_keeps_torchs_results(layer):
    *_, report = compare([layer], "labels", CHANGING)
    assert report.native_steps >= 3, report


@pytest.mark.parametrize("head", HEADS)
def test_each_head_keeps_torchs_results(head):
    *_, report = compare(["causal by a mask"], head, FIXED, pads_left=True)
    assert report.native_steps >= 3, report


@pytest.mark.parametrize(
    "examples",
    [pytest.param(20, marks=pytest.mark.wide), pytest.param(300, marks=[pytest.mark.slow, pytest.mark.extra])],
)
@pytest.mark.timeout(900)
def test_any_stack_of_layers_keeps_torchs_results(examples):
    layers = st.lists(st.sampled_from(list(LAYERS)), min_size=2, max_size=4)

    @settings(max_examples=examples, derandomize=True, deadline=None, database=None)
    @given(layers, st.sampled_from(list(HEADS)), st.sampled_from([CHANGING, FIXED]), st.booleans(), st.booleans())
    def check(layers, head, sizes, pads_left, is_region):
        compare(layers, head, sizes, pads_left=pads_left, is_region=is_region)

    check()


@pytest.mark.parametrize("reader", ["kept", "read"])
def test_script_that_reads_dead_rows_in_a_later_step_gets_torchs_values(reader):
    def read_once(model, step):
        model.layers = ["attention", *[reader] * (step == 4), "feed-forward"]

    compare(["attention", "feed-forward"], "first", FIXED * 2, before_step=read_once)


@pytest.mark.parametrize("layer", ["rms of a copy", "centered"])
def test_padding_is_dead_before_a_normalization_that_is_written_out(layer):
    mask, flags, _ = compare([layer], "labels", FIXED)
    assert [int(x.sum()) for x in flags] == [int(mask.sum())] * 3


@pytest.mark.parametrize(
    "scale",
    [
        lambda x, y: x * (y.pow(2).mean(-1, keepdim=True) + 1e-18).rsqrt(),
        lambda x, y: x / (y.pow(2).mean(-1, keepdim=True) + 1e-18).sqrt(),
        lambda x, y: (z := y.sigmoid()) / (z.var(-1, keepdim=True) + 1e-18).sqrt(),
    ],
    ids=["product", "quotient", "constant row"],
)
def test_a_huge_factor_from_a_dead_row_scales_no_other_values(scale):
    layer = {"scaled": lambda m, x: (scale(x.sigmoid(), m.project(x)) / 19).pow(3).pow(2)}  # so a huge row overflows
    with mock.patch.dict(LAYERS, layer):
        assert compare(["scaled"], "labels", FIXED)[2].native_steps >= 3


def test_normalization_gets_true_rows_in_a_step_without_an_epsilon():
    def drop_epsilon(model, step):
        model.epsilon = 0.0 if step == 4 else 1e-6

    compare(["rms"], "labels", FIXED, before_step=drop_epsilon)


@pytest.mark.parametrize(("word", "is_nan"), [(0, False), (slice(1, None), True)], ids=["dead", "live"])
def test_nan_reaches_the_loss_only_from_a_live_row(word, is_nan):
    def poison(model, step):
        if step == 4:
            model.embedding.weight.data[word] = math.nan

    with skip_small_rows():
        loss = observe(["feed-forward"], "pooled", FIXED, before_step=poison).seen[-3]
    assert bool(loss.isnan()) == is_nan
