"""Says the operators of half precision in float32, between conversions that fusion mostly keeps in registers.

Each result of the forward pass is rounded as torch rounds it, and is stored in two bytes. So a program needs no more
memory than torch, and ties and overflows stay what they are. Loops over elements and products convert by themselves.
"""

from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import replace
from typing import Any

import torch

from manyhands._internal.torch_compat.operators import TO_COPY, operator_name
from manyhands.engine.operators.half_precision import HALF_DTYPES
from manyhands.engine.tape.ir.deferrable import get_name
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    ProgramBuffer,
    TorchCall,
    View,
    flatten,
    get_buffers,
    list_forward,
)
from manyhands.engine.tape.lower import rules
from manyhands.engine.tape.lower.rewriting import Rewriter, describe_argument, is_alike, make_call
from manyhands.engine.tape.lower.rules.elementwise import COMPARISONS

#: What these draw, count, clamp to or keep in a workspace depends on the dtype, or they read few rows of a large table.
_LEFT_TO_TORCH = "exponential", "arange", "nan_to_num", "mkldnn_rnn", "embedding_bag", "grouped_mm"
_COPY = torch.ops.aten.copy_.default


def widen_operators(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> Sequence[Instruction]:
    """Return recorded instructions in which only the `rules.HALF_RULES` and torch's calls take half precision."""
    if not any(isinstance(x, TorchCall) and x.has_half for x in code):
        return code
    widened: list[Instruction] = []
    for x in _skip_backward_rounding(_share_casts(code, kept), kept):
        if isinstance(x, TorchCall) and get_name(x.operator) not in rules.HALF_RULES and _has_float32_rule(x):
            widened += _wrap_in_conversions(x)
        else:
            widened.append(x)
    return widened


def _has_float32_rule(call: TorchCall) -> bool:
    name = get_name(call.operator)
    if "out" in call.kwargs or name.startswith(_LEFT_TO_TORCH) or not any(name in table for table in rules.TABLES):
        return False
    # Torch may round the other operand of a comparison first.
    return name not in COMPARISONS or (
        len({x.dtype for x in call.args if isinstance(x, View)}) == 1
        and all(isinstance(x, View | int | float) for x in call.args)
    )


def _map_call(call: TorchCall, convert: Callable[[Any], Any]) -> TorchCall:
    """Return a call whose arguments and results have gone through ``convert``."""
    written = set()

    def visit(x: Any) -> Any:
        new: Any = [visit(item) for item in x] if isinstance(x, list) else convert(x)
        if isinstance(x, View) and x.buffer in call.writes:
            written.add(new.buffer)
        return new

    args, kwargs, results = visit(call.args), {name: visit(x) for name, x in call.kwargs.items()}, visit(call.results)
    reads = get_buffers(flatten([args, *kwargs.values()]))
    return replace(call, reads=reads, writes=written, args=args, kwargs=kwargs, results=results)


def _share_casts(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Cast a tensor only once, as autocast's cache does for the weights of a time loop."""
    fixed = set(kept).union(*(x.reads & x.writes if isinstance(x, TorchCall) else x.reads for x in code))
    rewriter, positions, replacements = (
        Rewriter(code, kept),
        dict[Hashable, int](),
        dict[ProgramBuffer, ProgramBuffer](),
    )

    def move(x: Any) -> Any:
        return replace(x, buffer=replacements[x.buffer]) if isinstance(x, View) and x.buffer in replacements else x

    for x in code:
        if isinstance(x, TorchCall):
            x = x if replacements.keys().isdisjoint(x.reads) else _map_call(x, move)
            if operator_name(x.operator) == TO_COPY and x.results[0].dtype in HALF_DTYPES and not x.writes & fixed:
                key = describe_argument([x.args, x.results[0].stride]), x.results[0].dtype
                if earlier := rewriter.find_intact(positions.get(key, -1)):
                    replacements[x.results[0].buffer] = earlier.results[0].buffer
                    continue
                positions[key] = len(rewriter.code)
        rewriter.append(x)
    return rewriter.code


def _skip_backward_rounding(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Keep the gradients that no script can see in float32. A scaler has to see the overflows of float16, though."""
    forward = list_forward(code)
    backward = code[len(forward) :]
    fixed, written = set(kept).union(*(x.reads | x.writes for x in forward)), set[ProgramBuffer]()
    for x in backward:
        if not isinstance(x, TorchCall) or not _takes_any_precision(x):
            fixed |= x.reads | x.writes
            continue
        fixed |= {view.buffer for view in x.list_views() if view.dtype is not torch.bfloat16}
        (fixed if get_name(x.operator) in ("to_copy", "copy") else written).update(x.writes)
    wide = {
        b: ProgramBuffer(2 * b.size_B) for b in sorted(written - fixed, key=lambda b: b.serial) if b.storage is None
    }
    casts = _find_final_casts(backward, wide)
    wide |= {x.args[0].buffer: x.results[0].buffer for x in casts}

    def retype(x: Any) -> Any:
        return replace(x, buffer=wide[x.buffer], dtype=torch.float32) if isinstance(x, View) and x.buffer in wide else x

    return forward + [_map_call(x, retype) if isinstance(x, TorchCall) else x for x in backward if x not in casts]


def _find_final_casts(code: Sequence[Instruction], wide: Collection[ProgramBuffer]) -> set[TorchCall]:
    """Return the casts to float32 that would only copy one of the ``wide`` buffers, after all its other uses."""
    last_users = {buffer: x for x in code for buffer in x.reads | x.writes if buffer in wide}.values()
    casts = (x for x in last_users if isinstance(x, TorchCall) and operator_name(x.operator) == TO_COPY)
    return {
        x for x in casts if x.args[0].fills_buffer and is_alike(x.results[0], replace(x.args[0], dtype=torch.float32))
    }


def _takes_any_precision(call: TorchCall) -> bool:
    name = get_name(call.operator)
    is_exact = name in COMPARISONS or name in rules.LOOKUPS or call.kwargs.get("rounding_mode")
    return _has_float32_rule(call) and not is_exact and all(x.size for x in call.list_views())


def _wrap_in_conversions(call: TorchCall) -> list[Instruction]:
    name, before, after = operator_name(call.operator), list[Instruction](), list[Instruction]()
    changed = call.args[:1] if name.endswith("_") else call.args[3:5] if name == "native_batch_norm" else []
    new, copies = get_buffers(call.results), dict[View, View]()

    def convert(x: Any) -> Any:
        if isinstance(x, int | float) and get_name(call.operator) in COMPARISONS and call.has_half:
            return torch.tensor(x, dtype=torch.float64, device="cpu").to(call.args[0].dtype).item()
        if not isinstance(x, View) or x.dtype not in HALF_DTYPES:
            return torch.float32 if isinstance(x, torch.dtype) and x in HALF_DTYPES else x
        if x not in copies:
            compact = x.restride(
                [n if step or not n else 1 for n, step in zip(x.shape, x.stride, strict=True)], x.stride
            )
            wide = View.new(compact.shape, compact.order)
            copies[x] = wide.restride(x.shape, [own and step for own, step in zip(x.stride, wide.stride, strict=True)])
            if x.size and x.buffer not in new:
                before.append(make_call(torch.ops.aten.clone.default, [compact], wide))
            if x.size and x.buffer in call.writes and (x.buffer in new or x in changed):
                after.append(TorchCall({wide.buffer}, {x.buffer}, _COPY, [compact, wide], {}, [None]))
        return copies[x]

    converted = _map_call(call, convert)
    return [*before, converted, *after]
