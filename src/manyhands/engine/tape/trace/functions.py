"""Records a `PureFunction`, and declines it if its operators show what its bytecode could not."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Function

from manyhands._internal.torch_compat.modes import EagerDispatchMode
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.ir.functions import CUSTOM_FUNCTION, PureFunction
from manyhands.engine.tape.ir.instructions import ProgramBuffer, flatten
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.trace.recorder import AtenRecorder, find_changed_arguments


class _Audit(EagerDispatchMode):
    """Watches the operators of one method, above the recorder. A backward pass may change only its own tensors."""

    def __init__(self, recorder: AtenRecorder, *, is_backward: bool) -> None:
        super().__init__()
        self._recorder = recorder
        self._is_backward = is_backward
        self._own: set[ProgramBuffer] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, deferrable.get_name(func)
        if name == "lift_fresh" and args[0].dim():  # an index list, whose tensors were read without an operator
            raise UnrecordableStep(CUSTOM_FUNCTION)
        if deferrable.is_view(func):
            return func(*args, **kwargs)
        deferrable.require_listed(func)
        operands = [x for x in flatten(args) if isinstance(x, Tensor)]
        changed = _find_buffers(self._recorder, find_changed_arguments(func, args, kwargs))
        is_unsteady = torch.Tag.nondeterministic_seeded in func.tags or deferrable.has_varying_shape(func, operands)
        if is_unsteady or (self._is_backward and not changed <= self._own):
            raise UnrecordableStep(CUSTOM_FUNCTION)
        result = func(*args, **kwargs)
        self._own |= _find_buffers(self._recorder, result)
        return result


def trace_function(
    function: PureFunction, recorder: AtenRecorder, may_read_variables: Callable[[], bool]
) -> Callable[..., Any]:
    """Return what to call in the place of ``function`` under the recorder.

    ``may_read_variables`` tells during a backward pass whether a replay will have checked those just before it.
    """
    kind = function.kind

    @contextlib.contextmanager
    def audit(*, is_backward: bool) -> Iterator[None]:
        try:
            with _Audit(recorder, is_backward=is_backward):
                yield
        except UnrecordableStep:
            function.is_declined = True
            raise

    class Traced(Function):
        @staticmethod
        def forward(ctx: Any, *args: Any) -> Any:
            with audit(is_backward=False):
                if function.has_setup:
                    kind.setup_context(ctx, _add_defaults(kind.forward, args), result := kind.forward(*args))
                else:
                    result = kind.forward(ctx, *args)
                # Autograd would not notice if the loop changed a tensor that is kept as an attribute.
                held = _find_buffers(recorder, list(vars(ctx).values()))
                are_tensors = all(isinstance(x, Tensor) for x in (result if type(result) is tuple else [result]))
                if not (are_tensors and held.isdisjoint(_find_buffers(recorder, [args, result]))):
                    raise UnrecordableStep(CUSTOM_FUNCTION)
            ctx.pure_function = function
            return result

        @staticmethod
        def backward(ctx: Any, *gradients: Any) -> Any:
            with audit(is_backward=True):
                function.require_current()
                if function.reads_late and not may_read_variables():
                    raise UnrecordableStep(CUSTOM_FUNCTION)
                return kind.backward(ctx, *gradients)

    return lambda *args: function.apply(Traced, args)


def _add_defaults(forward: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
    missing = forward.__code__.co_argcount - len(args)
    return (*args, *forward.__defaults__[-missing:]) if missing > 0 else args


def _find_buffers(recorder: AtenRecorder, tree: Any) -> set[ProgramBuffer]:
    return {recorder.view_of(x).buffer for x in flatten(tree) if isinstance(x, Tensor)}
