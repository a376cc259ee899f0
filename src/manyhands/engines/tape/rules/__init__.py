"""Rules that lower one ATen operator to instructions. An operator without a rule, or that its rule rejects, stays torch's.

A rule is ``rule(builder, results, *args, **kwargs)``: it gets the operator's arguments with views for tensors, and has to
fill the views ``results``, whose strides are given. An in-place operator has the rule of its plain form, with its first
argument as the result. A call that does not fit the rule's signature is another overload, and is left to torch.

Each module has a table ``RULES``, by the operator's name without a leading underscore. A new rule is a line there and a
row in that module's test.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable

from manyhands._internal.torch_compat import operator_name, operator_namespace
from manyhands.engines.tape.builder import Builder, require
from manyhands.engines.tape.ir import Instruction, TorchCall, Unsupported, View
from manyhands.engines.tape.rules import (
    attention,
    convolution,
    elementwise,
    indexing,
    losses,
    normalization,
    pooling,
    products,
    random,
    reductions,
    rows,
)

RULES: dict[str, Callable[..., object]] = {
    **attention.RULES,
    **convolution.RULES,
    **elementwise.RULES,
    **indexing.RULES,
    **losses.RULES,
    **normalization.RULES,
    **pooling.RULES,
    **products.RULES,
    **random.RULES,
    **reductions.RULES,
    **rows.RULES,
}

_signature_of = functools.cache(inspect.signature)


def lower(code: Iterable[Instruction], builder: Builder) -> None:
    """Add ``code`` to ``builder``, with native instructions in the place of those operators that a rule takes."""
    for instruction in code:
        done = len(builder.code)
        try:
            if not isinstance(instruction, TorchCall):
                raise Unsupported
            _lower_call(instruction, builder)
        except Unsupported:
            builder.code[done:] = [instruction]


def _lower_call(call: TorchCall, builder: Builder) -> None:
    name = operator_name(call.operator)
    rule = RULES.get(name.strip("_"))
    if rule is None or "out" in call.kwargs or operator_namespace(call.operator) != "aten":
        raise Unsupported
    results = call.args[:1] if name.endswith("_") else call.results
    require(all(x is None or (isinstance(x, View) and x.size) for x in results))
    try:
        _signature_of(rule).bind(builder, results, *call.args, **call.kwargs)
    except TypeError:
        raise Unsupported from None
    rule(builder, results, *call.args, **call.kwargs)
