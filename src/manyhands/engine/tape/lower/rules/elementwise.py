"""Lowering rules for elementwise operators: arithmetic, comparisons and activations."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands.engine.tape.ir.instructions import Formula, Operand, UnsupportedOperator, View
from manyhands.engine.tape.ir.sizes import is_symbolic
from manyhands.engine.tape.lower.builder import Builder, require, takes_arguments

#: A power with an integer exponent up to this one is a product.
MAX_MULTIPLIED_EXPONENT = 8


def _name_function(name: str) -> Callable[[Operand], Formula]:
    return lambda x: Formula(name, x)


def _name_binary_function(name: str) -> Callable[[Operand, Operand], Formula]:
    return lambda a, b: Formula(name, a, b)


exp, expm1, log, log1p, sqrt, tanh, sigmoid, floor, absolute = map(
    _name_function, ["exp", "expm1", "log", "log1p", "sqrt", "tanh", "sigmoid", "floor", "abs"]
)
less, less_equal, equal, not_equal, maximum, minimum = map(
    _name_binary_function, ["lt", "le", "eq", "ne", "max", "min"]
)


def where(condition: Operand, a: Operand, b: Operand) -> Formula:
    """Return the formula of `torch.where`."""
    return Formula("where", condition, a, b)


def sign(x: Operand) -> Formula:
    """Return the formula of `torch.sign`, which gives zero for NaN."""
    return less(0, x) - less(x, 0)


def scale(x: Any, factor: Any) -> Any:
    """Return the formula ``x * factor``, omitting the multiplication if the factor is 1."""
    return x if factor == 1 else x * factor


def clamp(x: Any, min: Any = None, max: Any = None) -> Any:
    """Return the formula of `torch.clamp`."""
    if all(isinstance(bound, int | float) and not math.isnan(bound) for bound in (min, max)):
        return Formula("clamp", x, min, max)
    x = x if min is None else maximum(x, min)
    return x if max is None else minimum(x, max)


def power(x: Any, exponent: Any) -> Any:
    """Return the formula of `torch.pow`."""
    if isinstance(exponent, View) or is_symbolic(exponent) or not isinstance(x, View | Formula):
        return Formula("pow", x, exponent)
    if exponent in (-0.5, -1, -2):
        return 1 / power(x, -exponent)
    if exponent == 0.5:
        return sqrt(x)
    if exponent not in range(MAX_MULTIPLIED_EXPONENT + 1):
        return Formula("pow", x, exponent)
    if exponent < 2:
        return x if exponent else 1
    root = power(x, exponent // 2)
    return root * root * x if exponent % 2 else root * root


def log_sigmoid(x: Operand) -> Formula:
    """Return the formula of `torch.nn.functional.logsigmoid`."""
    return minimum(x, 0) - log1p(exp(-absolute(x)))


def _divide(a: Operand, b: Operand, *, rounding_mode: str | None = None) -> Formula:
    require(rounding_mode is None)
    return Formula("div", a, b)


def _interpolate(a: View, b: View, weight: Any) -> Formula:
    difference = b - a
    from_a = difference * weight + a
    from_b = difference * (weight - 1) + b
    if isinstance(weight, View) or is_symbolic(weight):
        return where(less(absolute(weight), 0.5), from_a, from_b)
    return from_a if abs(weight) < 0.5 else from_b  # type: ignore[no-any-return]


def _replace_non_finite(
    x: View, nan: float | None = None, posinf: float | None = None, neginf: float | None = None
) -> Formula:
    largest = torch.finfo(torch.float32).max
    y = where(equal(x, math.inf), largest if posinf is None else posinf, x)
    y = where(equal(x, -math.inf), -largest if neginf is None else neginf, y)
    return where(equal(x, x), y, nan or 0)


def _multiply_by_log(a: Operand, b: Operand) -> Formula:
    return where(equal(a, 0) * equal(b, b), 0, a * log(b))


def _compute_logit(x: View, eps: float | None = None) -> Formula:
    require(eps is None)
    return log(x / (1 - x))


def _compute_remainder(x: View | float, divisor: object) -> Operand:
    if not isinstance(x, View) or divisor != 1:  # 1 is the test for integers in `torch.distributions`
        raise UnsupportedOperator
    return x - floor(x) if x.dtype.is_floating_point else 0


def _compute_cosh(x: View) -> Formula:
    root = exp(absolute(x) * 0.5)  # the exponential itself would overflow earlier than its half
    return root * 0.5 * root + 0.5 / root / root


def _add_exponentials(a: View, b: View) -> Formula:
    return where(equal(a, b), a + math.log(2), maximum(a, b) + log1p(exp(-absolute(a - b))))


def _mask_at_most(g: Operand, x: Operand, bound: Operand) -> Formula:
    """Return the formula that zeroes the gradient ``g`` wherever ``x <= bound``."""
    return Formula("relu_backward", g, x, bound)


def _mask_outside(g: Operand, x: View, low: float, high: float) -> Formula:
    return _mask_at_most(_mask_at_most(g, x, low), high, x)


def _compute_elu(x: View, alpha: float = 1, factor: float = 1, input_factor: float = 1) -> Formula:
    return where(less(0, x), scale(x, factor), scale(expm1(scale(x, input_factor)), alpha * factor))


def _differentiate_elu(g: View, alpha: float, factor: float, input_factor: float, is_result: bool, x: View) -> Formula:
    slope = x + alpha * factor if is_result else scale(exp(scale(x, input_factor)), alpha * factor)
    return g * where(less_equal(x, 0), scale(slope, input_factor), factor)


def _compute_softplus(x: View, beta: float = 1, threshold: float = 20) -> Formula:
    z = scale(x, beta)
    y = log1p(exp(z))
    return where(less(threshold, z), x, y if beta == 1 else y / beta)


def _differentiate_softplus(g: View, x: View, beta: float, threshold: float) -> Formula:
    z = scale(x, beta)
    return where(less(threshold, z), g, g * sigmoid(z))


def _differentiate_mish(g: View, x: View) -> Formula:
    gate = tanh(log1p(exp(x)))
    return g * (Formula("tanh_backward", x * sigmoid(x), gate) + gate)


def _differentiate_hardswish(g: View, x: View) -> Formula:
    return _mask_at_most(where(less(x, 3), g * (x * (1 / 3) + 0.5), g), x, -3)


def _name_gelu(approximate: str) -> str:
    return "gelu" if approximate == "none" else "gelu_tanh"


#: Formulas of numbers. The arguments are those of the ATen operator.
ARITHMETIC: dict[str, Callable[..., Any]] = {
    **{
        name: _name_function(name)
        for name in ["abs", "sqrt", "exp", "expm1", "log", "log1p", "sin", "cos", "erf", "floor", "round"]
    },
    **{name: _name_function(name) for name in ["relu", "tanh", "sigmoid", "silu", "lgamma", "digamma"]},
    "add": lambda a, b, alpha=1: Formula("add", a, scale(b, alpha)),
    "sub": lambda a, b, alpha=1: Formula("sub", a, scale(b, alpha)),
    "rsub": lambda a, b, alpha=1: Formula("sub", b, scale(a, alpha)),
    "mul": _name_binary_function("mul"),
    "div": _divide,
    "neg": lambda x: -x,
    "reciprocal": lambda x: 1 / x,
    "rsqrt": lambda x: 1 / sqrt(x),
    "pow": power,
    "log2": lambda x: log(x) * math.log2(math.e),
    "log10": lambda x: log(x) * math.log10(math.e),
    "ceil": lambda x: -floor(-x),
    "trunc": _name_function("trunc"),
    "logit": _compute_logit,
    "remainder": _compute_remainder,
    "tan": lambda x: Formula("sin", x) / Formula("cos", x),
    "cosh": _compute_cosh,
    "sinh": lambda x: tanh(x) * _compute_cosh(x),
    "atanh": lambda x: (log1p(x) - log1p(-x)) * 0.5,
    "sign": sign,
    "sgn": sign,
    "minimum": minimum,
    "maximum": maximum,
    "clamp": clamp,
    "clamp_min": maximum,
    "clamp_max": minimum,
    "where": where,
    "masked_fill": lambda x, mask, value: where(mask, value, x),
    "lerp": _interpolate,
    "addcmul": lambda x, a, b, value=1: scale(a, value) * b + x,
    "addcdiv": lambda x, a, b, value=1: scale(a, value) / b + x,
    "nan_to_num": _replace_non_finite,
    "xlogy": _multiply_by_log,
    "logaddexp": _add_exponentials,
    "threshold": lambda x, threshold, value: where(less_equal(x, threshold), value, x),
    "threshold_backward": _mask_at_most,
    "hardtanh": lambda x, low=-1, high=1: clamp(x, low, high),
    "hardtanh_backward": _mask_outside,
    "leaky_relu": lambda x, slope=0.01: where(less(0, x), x, x * slope),
    "leaky_relu_backward": lambda g, x, slope, _is_result: where(less(0, x), g, g * slope),
    "prelu_kernel": lambda x, slope: where(less(0, x), x, x * slope),
    "tanh_backward": _name_binary_function("tanh_backward"),
    "sigmoid_backward": lambda g, y: g * (1 - y) * y,
    "silu_backward": _name_binary_function("silu_backward"),
    "gelu": lambda x, approximate="none": Formula(_name_gelu(approximate), x),
    "gelu_backward": lambda g, x, approximate="none": Formula(f"{_name_gelu(approximate)}_backward", g, x),
    "elu": _compute_elu,
    "elu_backward": _differentiate_elu,
    "celu": lambda x, alpha=1: _compute_elu(x, alpha, 1, 1 / alpha),
    "softplus": _compute_softplus,
    "softplus_backward": _differentiate_softplus,
    "mish": lambda x: x * tanh(log1p(exp(x))),
    "mish_backward": _differentiate_mish,
    "hardsigmoid": lambda x: clamp(x + 3, 0, 6) / 6,
    "hardsigmoid_backward": lambda g, x: _mask_outside(g * (1 / 6), x, -3, 3),
    "hardswish": lambda x: x * clamp(x + 3, 0, 6) / 6,
    "hardswish_backward": _differentiate_hardswish,
    "log_sigmoid_backward": lambda g, x, _buffer: g * sigmoid(-x),
}
#: Those of them that torch also defines for bool, with the same formula.
BOOLEAN_ARITHMETIC = frozenset({"mul", "add", "minimum", "maximum", "where", "masked_fill"})


def _to_truth(x: Any) -> Operand:
    return x if isinstance(x, View) and x.dtype == torch.bool else not_equal(x, 0)


COMPARISONS: dict[str, Callable[..., Any]] = {
    "lt": less,
    "le": less_equal,
    "gt": lambda a, b: less(b, a),
    "ge": lambda a, b: less_equal(b, a),
    "eq": equal,
    "ne": not_equal,
    "isnan": lambda x: not_equal(x, x),
    "isinf": lambda x: equal(absolute(x), math.inf),
    "isposinf": lambda x: equal(x, math.inf),
    "isneginf": lambda x: equal(x, -math.inf),
    "logical_not": lambda x: equal(x, 0),
    "logical_and": lambda a, b: less(equal(a, 0), _to_truth(b)),
    "logical_or": lambda a, b: less_equal(equal(a, 0), _to_truth(b)),
    "logical_xor": lambda a, b: not_equal(_to_truth(a), _to_truth(b)),
}


def _is_arithmetic_exact(name: str, out: View, operands: Sequence[View]) -> bool:
    if out.dtype == torch.bool:
        return name in BOOLEAN_ARITHMETIC and all(x.dtype == torch.bool for x in operands)
    return not any(x.dtype == torch.float64 and x.shape for x in operands)


def _is_comparison_exact(_name: str, _out: View, operands: Sequence[View]) -> bool:
    return all(x.dtype in (torch.float32, torch.bool, torch.int64) for x in operands)


def _is_logic(_name: str, out: View, operands: Sequence[View]) -> bool:
    return all(x.dtype == torch.bool for x in (out, *operands))


def _make_rule(
    name: str, build_formula: Callable[..., Any], accepts: Callable[[str, View, Sequence[View]], bool]
) -> Callable[..., None]:
    def rule(builder: Builder, results: Sequence[View], *args: Any, **kwargs: Any) -> None:
        values = (*args, *kwargs.values())
        require(takes_arguments(build_formula, len(args), *kwargs) and complex not in map(type, values))
        require(accepts(name, results[0], [x for x in values if isinstance(x, View)]))
        builder.assign(results[0], build_formula(*args, **kwargs))

    return rule


def _lower_prelu_backward(builder: Builder, results: Sequence[View], g: View, x: View, slope: View) -> None:
    is_positive = less(0, x)
    builder.assign(results[0], where(is_positive, g, g * slope))
    builder.assign(results[1], where(is_positive, 0, g * x))


def _halve(x: View, dim: int) -> tuple[View, View]:
    dim %= len(x.shape)
    half = x.shape[dim] // 2
    return x.narrow(dim, 0, half), x.narrow(dim, half, half)


def _lower_glu(builder: Builder, results: Sequence[View], x: View, dim: int = -1) -> None:
    value, gate = _halve(x, dim)
    builder.assign(results[0], value * sigmoid(gate))


def _lower_glu_backward(builder: Builder, results: Sequence[View], g: View, x: View, dim: int) -> None:
    value, gate = _halve(x, dim)
    of_value, of_gate = _halve(results[0], dim)
    builder.assign(of_value, g * sigmoid(gate))
    builder.assign(of_gate, of_value * value * sigmoid(-gate))


def _lower_log_sigmoid(builder: Builder, results: Sequence[View], x: View) -> None:
    builder.assign(results[0], log_sigmoid(x))
    builder.assign(results[1], exp(-absolute(x)))


RULES: dict[str, Callable[..., object]] = {
    **{name: _make_rule(name, formula, _is_arithmetic_exact) for name, formula in ARITHMETIC.items()},
    **{name: _make_rule(name, formula, _is_comparison_exact) for name, formula in COMPARISONS.items()},
    **{
        f"bitwise_{name}": _make_rule(name, COMPARISONS[f"logical_{name}"], _is_logic)
        for name in ("not", "and", "or", "xor")
    },
    "prelu_kernel_backward": _lower_prelu_backward,
    "glu": _lower_glu,
    "glu_backward": _lower_glu_backward,
    "log_sigmoid_forward": _lower_log_sigmoid,
}
