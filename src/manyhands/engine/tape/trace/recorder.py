"""Records ATen operators as they run on real tensors. View operators are omitted: each value is a strided `View`."""

import functools
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.host.process_memory import HeapWatch
from manyhands._internal.torch_compat.modes import EagerDispatchMode
from manyhands._internal.torch_compat.operators import operator_name, operator_namespace, written_arguments
from manyhands._internal.torch_compat.tensors import is_zero_tensor
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.engine.tape.ir.deferrable import (
    ALLOCATIONS,
    BATCH_NORMS,
    GPU_ATTENTION,
    get_name,
    is_deferrable,
    is_view,
)
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    flatten,
    get_buffers,
)
from manyhands.engine.tape.ir.reasons import Cause, UnrecordableStep
from manyhands.engine.tape.ir.switches import CPU

#: Operators that change a tensor's memory, not just its strides.
RESIZES = frozenset({"resize_", "resize_as_", "set_"})
DETACH = torch.ops.aten.detach.default


class LazyConjugate(UnrecordableStep):
    """Raised for a tensor whose values are the conjugates of those in its memory."""


class AtenRecorder(EagerDispatchMode):
    """A dispatch mode that records ATen operators in `code`. `layout.arrange_feature_maps` may later change strides."""

    #: Whether an operator may get a `LazyConjugate`, whose values are then computed first.
    resolves_conjugates = True

    def __init__(self, device: torch.device = CPU) -> None:
        super().__init__()
        self._device = device
        self.code: list[Instruction] = []
        # Weak, so that recording needs no more memory than the step.
        self._buffers: dict[weakref.ref[torch.UntypedStorage], ProgramBuffer] = {}
        self._heap = HeapWatch()
        #: The time that torch has taken for the operators.
        self.operators_s = 0.0

    def view_of(self, x: Tensor, *, is_new: bool = False) -> View:
        """Return the `View` for a tensor. If it ``is_new``, its buffer goes in the arena, else in its own storage."""
        if x.layout is not torch.strided or x.is_nested or x.is_quantized or not (x.is_cpu or x.device == self._device):
            raise UnrecordableStep("a tensor is sparse, nested, quantized or on another device", Cause.DEVICE)
        if x.is_conj():
            raise LazyConjugate("a tensor is conjugated lazily")
        if x.is_neg() or is_zero_tensor(x):
            raise UnrecordableStep("a tensor is negated or zeroed lazily")
        storage = x.untyped_storage()
        key = weakref.ref(storage)
        if key not in self._buffers:
            self._buffers[key] = ProgramBuffer(storage.nbytes(), None if is_new else storage, device=x.device)
            self._heap.note(storage.nbytes() * (is_new and x.is_cpu))
        return View.of(x, self._buffers[key])

    def wrap(self, x: Tensor, shape: Sequence[Any], stride: Sequence[Any]) -> Tensor:
        """Return a leaf that stands for ``x``. This and the next six methods matter only for symbolic sizes."""
        return x.detach()

    def unwrap(self, x: Tensor) -> Tensor:
        """Return the values of a tensor in the recorded step, detached."""
        return x.detach()

    def to_argument(self, size: Any) -> Any:
        """Return a size as torch functions take it."""
        return size

    def from_result(self, x: Any) -> Any:
        """Return a number from a torch function as a size."""
        return x

    def call(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Call a torch function inside the mode."""
        return func(*args, **kwargs)

    def simplify(self, view: View) -> View:
        """Return a view as it appears in `code` after `finish`."""
        return view

    def finish(self) -> None:
        """Complete `code` after the last operator."""

    def pause(self, views: Iterable[View], *, ends_forward: bool = False) -> None:
        """Record a point at which the program pauses so that Python can read ``views``."""
        self.code.append(PauseInstruction(get_buffers(views), set(), ends_forward))

    def _to_views(self, tree: Any, *, is_new: bool = False) -> Any:
        if isinstance(tree, (list, tuple)):
            return [self._to_views(item, is_new=is_new) for item in tree]
        return self.view_of(tree, is_new=is_new) if isinstance(tree, Tensor) else tree

    def _resolve_conjugate(self, x: Tensor) -> Any:
        return self.__torch_dispatch__(torch.ops.aten.conj_physical.default, (), [x.conj()]) if x.is_conj() else x

    def _run(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any], operands: list[Any]) -> Any:
        """Run an operator; ``operands`` are its ``args`` with views in place of tensors."""
        began_s = perf_counter()
        result = func(*args, **kwargs)
        self.operators_s += perf_counter() - began_s
        return result

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if func is DETACH:  # a third of all calls, due to saved tensors
            return func(*args)
        kwargs = kwargs or {}
        name = operator_name(func)
        if name == "set_" and self._device != CPU and not args[0].numel():  # how cuDNN's layers view all their weights
            return func(*args, **kwargs)
        if name in RESIZES:
            raise UnrecordableStep(f"the step calls {name}", Cause.CALL)
        try:
            views = self._to_views(args)
        except LazyConjugate:
            if not self.resolves_conjugates or any(x.is_conj() for x in find_changed_arguments(func, args, kwargs)):
                raise
            if is_view(func):
                return func(*args, **kwargs)
            args = tree_map_only(Tensor, self._resolve_conjugate, args)
            views = self._to_views(args)
        if is_view(func):
            return self._run(func, args, kwargs, views)
        _check_operator(func)
        named = {key: self._to_views(value) for key, value in kwargs.items()}
        changed = find_changed_arguments(func, views, named)
        call = TorchCall(get_buffers(flatten([views, *named.values()])), get_buffers(changed), func, views, named)
        call.has_effect = not is_deferrable(func, args)
        result = self._run(func, args, kwargs, views)
        results = flatten(self._to_views(result, is_new=True))
        if any(x is not None and not isinstance(x, View) for x in results):
            raise UnrecordableStep(f"{name} returns a Python value")
        changed = [x and self.simplify(x) for x in changed]
        call.results = [None if x in changed else x for x in results]
        if get_buffers(call.results) & call.reads:
            raise UnrecordableStep(f"{name} returns a view or resizes its argument")
        call.writes |= get_buffers(call.results)
        for buffer in call.writes if get_name(func) in GPU_ATTENTION else ():
            buffer.device = self._device  # its seeds lie on the host only outside a graph
        if name not in ALLOCATIONS:
            self.code.append(call)
        return result


def find_changed_arguments(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """Return the arguments that an operator writes to."""
    if func in BATCH_NORMS and args[5]:  # their schemas do not say so
        return list(args[3:5])
    return flatten(written_arguments(func, args, kwargs))


@functools.cache
def _check_operator(func: Any) -> None:
    if operator_namespace(func) != "aten":
        raise UnrecordableStep(f"{func} is not one of torch's own operators", Cause.CALL)
    if torch.Tag.data_dependent_output in func.tags:
        raise UnrecordableStep("a torch function reads a value of the step into Python or C++", Cause.CALL)
