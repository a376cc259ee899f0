"""Half precision is computed in float32 where the processor lacks it, in single calls and in replayed steps."""

import contextlib
import copy
import math

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands._internal.host import system
from manyhands.engine.operators import half_precision
from manyhands.engine.patches import widening
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library

pytestmark = [needs_library, pytest.mark.usefixtures("without_half_unit")]
dtypes = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
has_unit = half_precision.has_unit.__wrapped__


@contextlib.contextmanager
def widened(dtype):
    with widening.use_widening():
        half_precision.note_use(dtype)
        yield


PRODUCTS = {
    "mm": lambda a, b, c: a @ b,
    "linear": lambda a, b, c: F.linear(a, b.T.contiguous(), c[0]),
    "a column": lambda a, b, c: torch.addmm(c[:, :1], a, b, beta=2, alpha=0.5),
    "a number": lambda a, b, c: torch.addmm(c[0, 0], a, b),
    "ignored NaN": lambda a, b, c: torch.addmm(c * math.nan, a, b, beta=0),
    "in place": lambda a, b, c: (c.addmm_(a, b), c)[1],
    "into a part": lambda a, b, c: (torch.mm(a, b[:, :20], out=c[:, 3:23]), c)[1],
    "batches": lambda a, b, c: torch.baddbmm(c, torch.stack([a, -a]), b.expand(2, -1, -1)),
}


@dtypes
@pytest.mark.parametrize("name", PRODUCTS)
def test_a_single_product_is_native_and_rounded_once(name, dtype, monkeypatch):
    operands = [torch.randint(-20, 21, shape).to(dtype) for shape in ((40, 70), (70, 30), (40, 30))]
    expected, runs, run = PRODUCTS[name](*(x.double() for x in operands)), [], widening.run_kernel
    monkeypatch.setattr(widening, "run_kernel", lambda *args: runs.append(run(*args)))
    with widened(dtype):
        actual = PRODUCTS[name](*operands)
    assert (actual.dtype, len(runs)) == (dtype, 1)
    assert torch.equal(actual, expected.to(dtype))


@dtypes
@pytest.mark.parametrize(
    "call", [lambda x: F.conv2d(x, x[..., :3, :3]), lambda x: F.scaled_dot_product_attention(x, x, x)]
)
def test_convolutions_and_attention_are_those_of_float32(call, dtype):
    x = torch.randn(4, 3, 16, 16).to(dtype)
    with widened(dtype):
        assert torch.equal(call(x), call(x.float()).to(dtype))


@pytest.mark.parametrize(
    "call", [lambda x: x @ x.float(), lambda x: x @ x[1:], lambda x: x[0].clone().addmm_(x, x), lambda x: x.bmm(x)]
)
def test_a_bad_product_raises_the_error_of_torch(call):
    x = torch.ones(64, 64).bfloat16()
    with pytest.raises(RuntimeError) as plain:
        call(x)
    with widened(x.dtype), pytest.raises(RuntimeError) as ours:
        call(x)
    assert str(ours.value) == str(plain.value)


def test_sparse_and_meta_tensors_keep_their_kernels():
    x = torch.eye(64).bfloat16()
    with widened(x.dtype):
        assert torch.equal(x.to_sparse() @ x, x)
        assert (x.to("meta") @ x.to("meta")).is_meta


class Attending(nn.Module):
    def __init__(self, call=lambda layer, x: layer(x)):
        super().__init__()
        self.call, self.first, self.last = call, nn.Linear(16, 32), nn.Linear(32, 5)
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(32, 2, 64, 0.0, "gelu", batch_first=True) for _ in "ab")

    def forward(self, x):
        x = self.first(x)
        for layer in self.layers:
            x = self.call(layer, x)
        return self.last(x.mean(1))


class Looping(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.Linear(16, 16)

    def forward(self, x):
        state = x[:, 0]
        for row in x.unbind(1):
            state = self.cell(state + row).tanh()
        return state


MODELS = {
    "attention": Attending,
    "checkpoints": lambda: Attending(lambda layer, x: checkpoint(layer, x, use_reentrant=False)),
    "convolutions": lambda: nn.Sequential(
        nn.Conv1d(12, 16, 3, bias=False), nn.BatchNorm1d(16), nn.SiLU(), nn.Conv1d(16, 5, 14), nn.Flatten()
    ),
    "a time loop": Looping,
}


def collect_gradients(model, dtype, *, casts=False, steps=12):
    generator, gradients = torch.Generator().manual_seed(0), []
    for step in range(steps):
        x = torch.randn(24 + step % 3, 12, 16, generator=generator).bfloat16().to(torch.float32 if casts else dtype)
        model.zero_grad()
        with torch.autocast("cpu", dtype, enabled=casts):
            y = model(x)
        F.cross_entropy(y.float(), torch.arange(len(x)) % 5).backward()
        assert y.dtype is dtype
        gradients += [p.grad.double().flatten() for p in model.parameters()]
    return torch.cat(gradients)


@pytest.mark.wide
@dtypes
@pytest.mark.parametrize("casts", [True, False], ids=["autocast", "weights"])
@pytest.mark.parametrize("name", MODELS)
def test_replayed_gradients_are_as_near_to_float64_as_those_of_torch(name, casts, dtype):
    model = MODELS[name]().to(torch.float32 if casts else dtype)
    exact = collect_gradients(copy.deepcopy(model).double(), torch.float64)
    plain = collect_gradients(model, dtype, casts=casts)
    with without_budget(), mh.accelerate() as acceleration:
        ours = collect_gradients(model, dtype, casts=casts)
    assert acceleration.report().native_steps >= 10, acceleration.report()
    assert not acceleration.report().torch_operators
    assert ours.dist(exact) <= 1.02 * plain.dist(exact)  # other roundings of the same size differ by so much


def train_with_ones(step, *, accelerates):
    """Train a layer whose weights round to other integers in half precision, so that sums are exact."""
    model = nn.Linear(4, 4, bias=False)
    nn.init.constant_(model.weight, 2051)
    with without_periodic_checks(), mh.accelerate() if accelerates else contextlib.nullcontext() as acceleration:
        return [(y.dtype, y.tolist()) for y in step(model)], acceleration and acceleration.report()


def test_each_call_keeps_the_autocast_under_which_it_was_made():
    def train(model):
        for step, dtype in enumerate([torch.bfloat16] * 4 + [None, torch.float16, torch.bfloat16, None]):
            with torch.autocast("cpu", dtype, enabled=dtype is not None):
                y = model(torch.ones(2, 4))
                with torch.autocast("cpu", enabled=False):
                    z = torch.addbmm(y.float(), torch.ones(1, 2, 4), model.weight[None])  # which has no kernel
                yield torch.tensor(z.tolist())
            (z * y if step == 3 else z).sum().backward()
            yield y

    seen, report = train_with_ones(train, accelerates=True)
    assert seen == train_with_ones(train, accelerates=False)[0]
    assert report.native_steps >= 4


def test_a_loop_inside_autocast_keeps_the_casts_of_its_first_step():
    def train(model):
        with torch.autocast("cpu"):
            for _ in range(6):
                (y := model(torch.ones(2, 4))).sum().backward()
                model.weight.data.mul_(2)
                yield y

    seen, report = train_with_ones(train, accelerates=True)
    assert seen == train_with_ones(train, accelerates=False)[0]
    assert report.torch_steps == {"backward() is called under autocast": 6}


CHANGES = {
    "in place": lambda p: p.neg_(),
    "of data": lambda p: p.data.neg_(),
    "other data": lambda p: setattr(p, "data", -p.data),
    "for each": lambda p: torch._foreach_neg_([p]),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("has_grad", [False, True])
@pytest.mark.parametrize("steps", [range(12), [8]], ids=["always", "late"])
def test_a_weight_that_changes_inside_a_block_keeps_its_cast(change, has_grad, steps):
    def train(model):
        for step in range(12):
            with torch.autocast("cpu"), torch.set_grad_enabled(has_grad):
                before = model(torch.ones(2, 4))
                if step in steps:
                    with torch.no_grad():
                        CHANGES[change](model.weight)
                after = model(torch.ones(2, 4)), F.linear(torch.ones(2, 4), model.weight)
            if has_grad:
                (before + after[0]).sum().backward()
            yield from (before, *after)

    with without_budget():
        seen, report = train_with_ones(train, accelerates=True)
    assert seen == train_with_ones(train, accelerates=False)[0]
    assert report.native_steps + report.native_evaluations >= 4 or (has_grad and len(steps) > 1)


@pytest.mark.parametrize("take_alias", [lambda p: p.data, lambda p: p.detach().numpy()], ids=["data", "numpy"])
@pytest.mark.parametrize("first", [0, 8])
def test_a_weight_that_changes_through_an_earlier_alias_keeps_its_cast(take_alias, first):
    def train(model):
        alias = take_alias(model.weight)
        for step in range(12):
            with torch.autocast("cpu"), torch.no_grad():
                before = model(torch.ones(2, 4))
                if step >= first:
                    alias *= -1
                yield from (before, model(torch.ones(2, 4)))

    with without_budget():
        seen, report = train_with_ones(train, accelerates=True)
    assert seen == train_with_ones(train, accelerates=False)[0]
    assert report.native_evaluations >= 4


def test_evaluations_inside_one_block_are_native():
    def train(model):
        with torch.autocast("cpu"), torch.no_grad():
            yield from (model(torch.ones(2, 4)) for _ in range(12))

    with without_budget():
        assert train_with_ones(train, accelerates=True)[1].native_evaluations >= 8


def test_a_scaler_sees_the_overflows_of_float16():
    def train(model):
        optimizer, scaler = torch.optim.SGD(model.parameters(), 0.0), torch.amp.GradScaler("cpu", growth_interval=2)
        for _ in range(12):
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = (model(torch.ones(1, 4)) / 16 * 4).float().sum()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            yield torch.tensor(scaler.get_scale())

    seen, report = train_with_ones(train, accelerates=True)
    assert seen == train_with_ones(train, accelerates=False)[0]
    assert report.native_steps >= 10


@pytest.mark.parametrize("casts", [True, False])
def test_a_processor_with_a_unit_leaves_its_type_to_torch(monkeypatch, casts):
    monkeypatch.setattr(half_precision, "has_unit", lambda dtype: dtype is torch.bfloat16)
    model = Attending().to(torch.float32 if casts else torch.bfloat16)
    plain = collect_gradients(model, torch.bfloat16, casts=casts, steps=3)
    with mh.accelerate() as acceleration:
        assert torch.equal(collect_gradients(model, torch.bfloat16, casts=casts, steps=3), plain)
    assert not acceleration.report().programs


@pytest.mark.parametrize(
    ("features", "limit", "expected"),
    [
        ("avx2 avx512f", "", [False, False]),
        ("avx512_bf16", "", [True, False]),
        ("asimd bf16", "", [True, False]),
        ("amx_bf16 avx512_fp16", "", [True, True]),
        ("amx_bf16 avx512_fp16", "avx2", [False, False]),
    ],
)
def test_a_unit_counts_only_if_torch_may_use_it(monkeypatch, features, limit, expected):
    monkeypatch.setattr(system, "read_processor_field", lambda _: features)
    monkeypatch.setattr(torch.cpu, "get_capabilities", dict, raising=False)
    monkeypatch.setattr(torch.backends.mkldnn.m, "is_available", lambda: True)
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", limit)
    assert [has_unit(torch.bfloat16), has_unit(torch.float16)] == expected
