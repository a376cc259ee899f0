"""Rules that each lower one ATen operator to native instructions. Torch computes operators that no rule accepts.

A rule is ``rule(builder, results, *args, **kwargs)``: it gets the operator's arguments with views for tensors, and has
to fill the views ``results``, whose strides are given. An in-place operator has the rule of its plain form, with its
first argument as the result. A call that does not fit the rule's signature is another overload, and is left to torch.

Each module has a table ``RULES``, by the operator's name without a leading underscore. A new rule is a line there and a
row in that module's test.
"""

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from manyhands._internal.torch_compat.operators import operator_name, operator_namespace
from manyhands.engine.tape.ir.instructions import (
    AttentionCall,
    Instruction,
    Kernel,
    TorchCall,
    UnsupportedOperator,
    View,
)
from manyhands.engine.tape.lower.builder import Builder, takes_arguments
from manyhands.engine.tape.lower.rules import (
    attention,
    bags,
    convolution,
    copies,
    elementwise,
    indexing,
    losses,
    normalization,
    pooled,
    pooling,
    products,
    random,
    recurrent,
    reductions,
    rows,
    shortcuts,
    volumes,
)

#: Where several tables have a rule for an operator, the first that takes a call has it. Fusions come first.
TABLES: tuple[Mapping[str, Callable[..., object]], ...] = (
    pooled.RULES,
    pooling.RULES,
    shortcuts.RULES,
    losses.RULES,
    indexing.RULES,
    attention.RULES,
    bags.RULES,
    convolution.RULES,
    copies.RULES,
    normalization.RULES,
    elementwise.RULES,
    products.RULES,
    random.RULES,
    recurrent.RULES,
    reductions.RULES,
    rows.RULES,
    volumes.RULES,
)
#: These move the elements of a table, whatever their dtype.
LOOKUPS = "embedding", "gather", "index", "index_select"
#: The rules that take half precision as it is. `widening` converts it for the others.
HALF_RULES: Mapping[str, Callable[..., object]] = {
    **{name: elementwise.RULES[name] for name in elementwise.ARITHMETIC.keys() - {"nan_to_num"}},
    **{name: copies.RULES[name] for name in copies.RULES.keys() - {"arange", "tril", "triu"}},
    **{name: indexing.RULES[name] for name in LOOKUPS},
    **products.RULES,
    "bernoulli": random.RULES["bernoulli"],
}


def lower(code: Iterable[Instruction], builder: Builder) -> None:
    """Append recorded instructions to ``builder``, lowering each ATen operator that a rule accepts to native ones."""
    find_rules = functools.cache(_find_rules)
    for instruction in code:
        done = len(builder.code)
        if isinstance(instruction, AttentionCall):
            attention.emit_attention(builder, instruction)
        elif not (isinstance(instruction, TorchCall) and _lower_call(instruction, builder, find_rules)):
            builder.code.append(instruction)
        for emitted in builder.code[done:] if instruction.has_effect else ():
            emitted.has_effect = isinstance(emitted, Kernel | TorchCall)  # loops and copies neither draw nor fail
        builder.flow.append(instruction)


def _find_rules(operator: Any, count: int, *keywords: str, has_half: bool) -> list[Callable[..., object]]:
    """Return an operator's rules that take ``count`` positional arguments and these keywords."""
    if "out" in keywords or operator_namespace(operator) != "aten":
        return []
    tables = [HALF_RULES] if has_half else TABLES
    named = filter(None, (table.get(operator_name(operator).strip("_")) for table in tables))
    return [rule for rule in named if takes_arguments(rule, 2 + count, *keywords)]


def _lower_call(call: TorchCall, builder: Builder, find_rules: Callable[..., Any]) -> bool:
    results = call.args[:1] if operator_name(call.operator).endswith("_") else call.results
    # Further results that are empty, such as the statistics of a BatchNorm in evaluation, count as absent.
    results = [None if index and x is not None and not x.size else x for index, x in enumerate(results)]
    if not all(x is None or (isinstance(x, View) and x.size) for x in results):
        return False
    done = len(builder.code)
    for rule in find_rules(call.operator, len(call.args), *call.kwargs, has_half=call.has_half):
        builder.live_rows = call.live_rows
        try:
            rule(builder, results, *call.args, **call.kwargs)
        except UnsupportedOperator:
            del builder.code[done:]
        else:
            return True
        finally:
            builder.live_rows = None
    return False
