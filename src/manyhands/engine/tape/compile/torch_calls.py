"""Lets torch compute an operator inside a native program, with the program's memory and random numbers."""

from collections.abc import Callable
from time import perf_counter
from typing import Any

from torch import Tensor

from manyhands._internal.draws import call_operator, find_seeded_overload, fork_generator
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.tape.compile.program import BackendProgram, ShapeDependsOnValues
from manyhands.engine.tape.ir.instructions import (
    TorchCall,
    flatten,
)
from manyhands.engine.tape.ir.reasons import Cause
from manyhands.engine.tape.ir.switches import use_autocast


def make_torch_call[Program: BackendProgram](
    call: TorchCall, generator_state: Tensor, bind: Callable[[Program, TorchCall], Any]
) -> Callable[[Program], None]:
    """Return the function that runs a call in a program. ``bind`` gives its arguments, keywords and results there."""
    name, clock = operator_name(call.operator), kernels.kernel_clock
    # These two rely on their callers for strides, which `layout` may have changed.
    needs_contiguous = name.startswith(("native_group_norm", "native_layer_norm"))
    generator = find_seeded_overload(call.operator) and fork_generator(generator_state)

    def run(program: Program) -> None:
        with use_autocast(None):
            began_s = perf_counter()
            args, kwargs, targets = bind(program, call)
            if needs_contiguous:
                args = [x.contiguous() if isinstance(x, Tensor) else x for x in args]
            if generator is None:
                results = call.operator(*args, **kwargs)
            else:
                results = call_operator(call.operator, args, kwargs, generator.set_state(program.generator_state))
                program.draw_from(generator.get_state())
            for target, result in zip(targets, flatten(results), strict=True):
                if isinstance(target, Tensor):
                    if target.shape != result.shape:
                        raise ShapeDependsOnValues(f"the shape of the result of {name} changes", Cause.VARYING_SHAPE)
                    target.copy_(result)
            time_s = perf_counter() - began_s
        clock.total_s += time_s
        clock.operators_s[name] += time_s

    return run
