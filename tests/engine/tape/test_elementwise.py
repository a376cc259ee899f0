"""The rules for formulas, against torch in float64."""

import math

import pytest
import torch
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, copy_of, differentiate, needs_library

pytestmark = needs_library


def draw(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).requires_grad_()


UNARY = {
    **{
        name: getattr(torch, name)
        for name in ["abs", "exp", "expm1", "sin", "cos", "erf", "floor", "ceil", "round", "trunc", "neg", "sign"]
    },
    **{name: getattr(torch, name) for name in ["relu", "tanh", "sigmoid", "reciprocal", "nan_to_num"]},
    **{
        name: getattr(F, name)
        for name in ["relu6", "hardtanh", "leaky_relu", "elu", "selu", "gelu", "silu", "mish", "softplus"]
    },
    **{name: getattr(F, name) for name in ["hardswish", "hardsigmoid", "logsigmoid"]},
    "hyperbolic": lambda x: (x.cosh(), x.sinh(), (x / 20).atanh()),
    "tan": torch.tan,
    "lgamma": torch.lgamma,
    "logit": lambda x: (x / 20 + 0.5).detach().logit(),
    "fraction": lambda x: x % 1,
    "sgn": lambda x: x.detach().sgn(),
    "gelu_tanh": lambda x: F.gelu(x, approximate="tanh"),
    "celu": lambda x: F.celu(x, 0.7),
    "elu_": lambda x: F.elu(x * 1, 0.7, inplace=True),
    "leaky_relu_": lambda x: F.leaky_relu(x * 1, 0.2, inplace=True),
    "relu_": lambda x: (x * 1).relu_(),
    "softplus_beta": lambda x: F.softplus(x, 3, 5),
    "threshold": lambda x: F.threshold(x, 0.5, 2),
    "clamp": lambda x: (x.clamp(-1, 0.5), x.clamp(min=0), x.clamp(max=0), x.clamp_min(1), x.clamp_max(1)),
    "numbers": lambda x: (x + 1, 2 - x, x * 3, x / 4, torch.rsub(x, 2, alpha=3), 2**x),
    "integer_powers": lambda x: [x**n for n in (0, 1, 2, 3, 4, 5, 7, 11, -1, -2, -3)],
}
OF_POSITIVES = {
    **{name: getattr(torch, name) for name in ["sqrt", "rsqrt", "log", "log2", "log10", "log1p"]},
    "powers": lambda x: [x**n for n in (0.5, -0.5, 1.5, -0.3)],
}
BINARY = {
    **{name: getattr(torch, name) for name in ["add", "sub", "mul", "div", "minimum", "maximum", "logaddexp"]},
    **{
        name: getattr(torch, name)
        for name in ["lt", "le", "gt", "ge", "eq", "ne", "logical_and", "logical_or", "logical_xor"]
    },
    "alpha": lambda a, b: (torch.add(a, b, alpha=2), torch.sub(a, b, alpha=0.5)),
    "pow": lambda a, b: a.abs() ** b,
    "xlogy": lambda a, b: torch.xlogy(a, b.abs()),
    "where": lambda a, b: (torch.where(a > b, a, b), torch.where(b > 0, a, 2.0)),
    "masked_fill": lambda a, b: (a.masked_fill(b > 0, -3), a.masked_fill(b > 0, b.flatten()[0])),
    "clamp": lambda a, b: a.clamp(b, b + 1),
    "lerp": lambda a, b: (a.lerp(b, 0.2), a.lerp(b, 0.8), a.lerp(b, a * b)),
    "addcmul": lambda a, b: (a.addcmul(a, b, value=2), a.addcdiv(a, b, value=3)),
    "logic": lambda a, b: ((a > 0) & (b > 0), (a > 0) | (b > 0), (a > 0) ^ (b > 0), ~(a > b), (a > 0) * (b > 0)),
    "in_place": lambda a, b: (a * 1).add_(b).mul_(3).sub_(b, alpha=2).div_(2).clamp_(-1, 1),
}
SPECIAL_VALUES = [0.0, -0.0, 1, -1, 0.5, 2.5, 3, -3, 6, 30, -30, 100, -100, 1e6, -1e10, math.inf, -math.inf, math.nan]


@pytest.mark.parametrize("name", UNARY)
def test_unary_operator(name):
    assert_lowered(UNARY[name], (draw(7, 37) * 3).detach().requires_grad_(), threads=[1])


@pytest.mark.parametrize("name", OF_POSITIVES)
def test_operator_of_positive_numbers(name):
    assert_lowered(OF_POSITIVES[name], draw(7, 37).exp().detach().requires_grad_(), threads=[1])


@pytest.mark.parametrize("name", BINARY)
def test_binary_operator(name):
    assert_lowered(BINARY[name], draw(7, 37), draw(37, seed=1), threads=[1])


@pytest.mark.parametrize("name", [*UNARY, *OF_POSITIVES])
def test_special_values_give_torchs_results(name):
    function = {**UNARY, **OF_POSITIVES}[name]
    x = torch.tensor(SPECIAL_VALUES)
    # In float32, torch's GELU is less accurate than ours, and its result at infinity depends on the build.
    expected = (x.double() * torch.special.ndtr(x.double())).float() if name == "gelu" else function(x)
    if name == "gelu_tanh":
        expected = function(x.double()).float()
    atol = 5e-7 if name == "gelu" else 1e-7
    expected = [expected] if isinstance(expected, torch.Tensor) else list(expected)
    torch.testing.assert_close(Recorded(function, [x])(x)[:-1], expected, equal_nan=True, rtol=2e-6, atol=atol)


@pytest.mark.parametrize("name", [name for name in BINARY if name not in ("lerp", "addcmul", "alpha", "in_place")])
def test_pairs_of_special_values_give_torchs_results(name):
    a, b = torch.cartesian_prod(*[torch.tensor(SPECIAL_VALUES)] * 2).t()
    expected = BINARY[name](a, b)
    expected = [expected] if isinstance(expected, torch.Tensor) else list(expected)
    torch.testing.assert_close(
        Recorded(BINARY[name], [a, b])(a, b)[:-2], expected, equal_nan=True, rtol=2e-6, atol=2e-38
    )


@pytest.mark.parametrize(
    ("function", "low", "high"),
    [
        (torch.exp, -87, 88.7),
        (torch.expm1, -20, 88.7),
        (torch.log, 0, 1e30),
        (torch.log, 0.5, 2),
        (torch.log1p, -0.99, 100),
        (torch.sin, -1e7, 1e7),
        (torch.cos, -1e7, 1e7),
        (torch.sin, -100, 100),
        (torch.cos, -100, 100),
        (torch.tanh, -12, 12),
        (torch.sigmoid, -80, 80),
        (torch.erf, -5, 5),
    ],
)
def test_function_is_accurate_to_a_few_roundings(function, low, high):
    x = torch.linspace(low, high, 20_000)
    if low <= 0:
        x = torch.cat([x, x * 1e-2, x * 1e-4, x * 1e-12])
    torch.testing.assert_close(Recorded(function, [x])(x)[0].double(), function(x.double()), rtol=6e-7, atol=0)


@pytest.mark.parametrize("name", ["gelu", "gelu_tanh", "silu"])
def test_activation_and_its_slope_are_accurate_everywhere(name):
    x = torch.linspace(-9, 9, 20_001, requires_grad=True)
    recorded = Recorded(UNARY[name], [x])
    expected = differentiate(UNARY[name], [copy_of(x, torch.float64)], [recorded.seeds[0].double()])
    y, _, gradient = recorded(x)
    torch.testing.assert_close(y.double(), expected[0], rtol=3e-7, atol=5e-7)
    torch.testing.assert_close(gradient.double(), expected[2], rtol=2e-6, atol=1e-6)


def test_product_and_sum_of_two_operators_are_rounded_one_by_one():
    x = draw(100).detach()
    assert not Recorded(lambda x: x * x + -x * x, [x])(x)[0].any()


def test_gated_and_parametric_activations():
    assert_lowered(lambda x, slope: (F.glu(x), F.glu(x, 0), F.prelu(x, slope)), draw(4, 5, 6), draw(5, seed=1))


def test_tests_for_non_finite_values():
    tests = (torch.isnan, torch.isinf, torch.isposinf, torch.isneginf, torch.isfinite, torch.logical_not)
    assert_lowered(lambda x: [test(x) for test in tests], torch.tensor(SPECIAL_VALUES))


def test_integers_are_exact_beyond_float32():
    def compute(a, b):
        return a + b, a - 1, a * b, -a, a == b, a != 2**40, a < b, a >= b, a.clone().add_(1)

    a = torch.tensor([2**40, 2**40 + 1, -5, 0])
    b = torch.tensor([[2**40], [3]])
    recorded = Recorded(compute, [a, b])
    assert not recorded.program.count_torch_calls()
    torch.testing.assert_close(recorded(a, b)[:-2], list(compute(a, b)), rtol=0, atol=0)


def test_operands_of_other_dtypes_are_converted():
    others = torch.arange(-2, 3), torch.arange(5, dtype=torch.uint8), torch.arange(5) > 2, torch.tensor(0.5).double()
    assert_lowered(lambda x, *others: [x * other for other in others], draw(3, 5), *others)


@pytest.mark.parametrize(
    ("function", "dtype", "name"),
    [
        (lambda x: x * 3, torch.float64, "mul"),
        (lambda x: x > 1, torch.float64, "gt"),
        (lambda x: x + 255, torch.uint8, "add"),
        (lambda x: x % 3, torch.int64, "remainder"),
        (lambda x: x & 6, torch.int64, "bitwise_and"),
        (lambda x: x.clamp(1, 3), torch.int64, "clamp"),
        (lambda x: x.div(2, rounding_mode="floor"), torch.float32, "div"),
        (lambda x: x.round(decimals=-1), torch.float32, "round"),
        (lambda x: x.float().add_(x), torch.float64, "add_"),
    ],
)
def test_other_dtypes_and_overloads_stay_in_torch(function, dtype, name):
    assert_lowered(function, torch.arange(8, dtype=dtype), by_torch=[name])


def test_categorical_policy_with_its_checks():
    def compute_loss(logits, actions):
        policy = torch.distributions.Categorical(logits=logits, validate_args=False)
        checks = [policy.support.check(x).all() for x in (actions, actions + 0.5, actions - 1)]
        return policy.log_prob(actions).mean() + policy.entropy().mean(), checks

    assert_lowered(compute_loss, draw(10, 5), torch.arange(10) % 5)


def test_double_backward():
    def compute_residual(x, weight):
        u = (torch.tanh(x * weight) * torch.sin(x) + F.softplus(x) * F.silu(x) + F.gelu(x)).sum(1)
        (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
        (curvature,) = torch.autograd.grad(slope[:, 0].sum(), x, create_graph=True)
        return (slope[:, 1] + u * curvature[:, 0]).square().mean()

    assert_lowered(compute_residual, draw(50, 2), draw(2, seed=1))


def test_policy_loss_with_validated_distributions():
    def compute_loss(mean, log_std, actions, advantages):
        policy = torch.distributions.Normal(mean, log_std.exp(), validate_args=False)
        is_valid = policy.support.check(actions).all() & policy.arg_constraints["scale"].check(policy.scale).all()
        ratio = (policy.log_prob(actions).sum(-1) + 5).exp()
        advantages = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
        gain = torch.min(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages).mean()
        return -gain - 0.01 * policy.entropy().sum(-1).mean(), is_valid

    assert_lowered(compute_loss, draw(64, 4), draw(4, seed=1), draw(64, 4, seed=2).detach(), draw(64, seed=3).detach())


@pytest.mark.parametrize(("function", "atol"), [(torch.lgamma, 0), (torch.digamma, 6e-7)])
def test_gamma_functions_are_accurate_for_all_magnitudes(function, atol):
    x = torch.cat([torch.logspace(-30, 30, 5000), torch.arange(0, 12, 2**-10), torch.tensor(SPECIAL_VALUES)])
    expected = function(x.double()).float()
    torch.testing.assert_close(Recorded(function, [x])(x)[0], expected, equal_nan=True, rtol=2e-6, atol=atol)


def test_a_loop_that_is_large_enough_to_prefetch_equals_float64():
    assert_lowered(lambda x, bias: (x[:, 1:] + bias).tanh() * x[:, :-1], draw(500, 1101), draw(1100), threads=[1])
