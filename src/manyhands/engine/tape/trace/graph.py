"""Keeps the saved tensors of a recorded step's autograd graph readable when the step is replayed."""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import autograd
from manyhands._internal.torch_compat.autograd import find_symbolic_number, saves_tensors
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.engine.tape.ir.instructions import ProgramBuffer, View
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.trace.recorder import AtenRecorder


class UnreadableValue(UnrecordableStep):
    """Raised when a recorded autograd node is asked for a saved tensor that the native program does not keep."""


def iter_nodes(roots: Iterable[Tensor]) -> Iterator[Any]:
    """Yield every node of the graph below ``roots`` once."""
    waiting = [root.grad_fn for root in roots]
    seen: set[Any] = {None}
    while waiting:
        node: Any = waiting.pop()
        if node not in seen:
            seen.add(node)
            yield node
            waiting += [child for child, _ in node.next_functions]


def is_freed_by_backward(node: Any) -> bool:
    """Return whether a second pass through an autograd node fails, unless the first has retained the graph."""
    function = getattr(node, "pure_function", None)
    return bool(function.saves) if function else saves_tensors(node.__class__)


def output_shape(node: Any, index: int = 0) -> list[int]:
    """Return the shape of an output of an autograd node; of a recorded node, the shape in the present step."""
    return list(map(int, autograd.output_shape(node, index)))


def saved_value(node: Any, name: str, default: Any = None) -> Any:
    """Return what an autograd node has saved under ``name``; of a recorded node, the value in the present step."""
    return _to_present(autograd.saved_value(node, name, default))


def _to_present(x: Any) -> Any:
    if isinstance(x, Tensor):
        number = find_symbolic_number(x)
        return x if number is None else _wrap_number(_to_present(number))
    if type(x) is tuple:
        return tuple(map(_to_present, x))
    return int(x) if type(x) is torch.SymInt else float(x) if type(x) is torch.SymFloat else x


@functools.lru_cache(maxsize=256, typed=True)
def _wrap_number(value: float) -> Tensor:
    return torch.tensor(value, dtype=torch.int64 if isinstance(value, int) else torch.float64, device="cpu")


@dataclass
class _SavedValue:
    tensor: Tensor | None
    view: View
    number: int | None  # the slot, if it stands for a Python number
    is_readable: bool
    version: int
    slot: int | None


class SavedValues:
    """Holds what autograd saves while a step is recorded. Afterwards the graph's nodes return the program's values.

    Only those without gradients stay readable, such as masks, targets and factors; dropout's masks do not.
    ``numbers`` has the tensors that stand for Python numbers, by slot, and ``values`` the live values of slots.
    """

    #: Returns the present values of a view of the program.
    read: Callable[[View], Tensor]

    def __init__(self, recorder: AtenRecorder, numbers: Mapping[int, Tensor], values: list[Any]) -> None:
        self.is_drawing = False
        #: The slots of the present call's arguments, by `id`.
        self.arguments: dict[int, int] = {}
        #: For the buffer of each tensor that a node has asked for, the slot if it was that very object, or else None.
        self.unpacked: dict[ProgramBuffer, set[int | None]] = {}
        self._recorder: AtenRecorder | None = recorder
        self._numbers = {recorder.view_of(x).buffer: number for number, x in numbers.items()}
        self._values = values
        self._saved: list[_SavedValue] = []
        self.is_in_backward = False

    def hooks(self) -> torch.autograd.graph.saved_tensors_hooks:
        """Return a saved-tensor hooks context that stores autograd's saved tensors in this object."""
        return torch.autograd.graph.saved_tensors_hooks(self._pack, self._unpack)

    def begin_backward(self, *, keeps_graph: bool) -> list[View]:
        """From now on free each saved tensor after use, as autograd does; return the views that must stay readable."""
        self.is_in_backward = True
        for saved in self._saved:
            saved.is_readable &= keeps_graph
        return [saved.view for saved in self._saved if saved.is_readable]

    def end(self) -> None:
        """Free the recorded tensors."""
        assert self._recorder is not None
        for saved in self._saved:
            saved.tensor = None
            saved.view = self._recorder.simplify(saved.view) if saved.is_readable else saved.view
        self._saved = []
        self._recorder = None

    def _pack(self, x: Tensor) -> _SavedValue:
        assert self._recorder is not None
        view = self._recorder.view_of(x)
        is_readable = not (x.requires_grad or self.is_drawing or self.is_in_backward)
        saved = _SavedValue(
            x.detach(), view, self._numbers.get(view.buffer), is_readable, tensor_version(x), self.arguments.get(id(x))
        )
        self._saved.append(saved)
        return saved

    def _unpack(self, saved: _SavedValue) -> Tensor:
        if (tensor := saved.tensor) is not None:
            if tensor_version(tensor) != saved.version:  # autograd does not check this under hooks
                raise UnrecordableStep("a tensor that backward needs is changed in place")
            if self.is_in_backward:
                saved.tensor = None
                self.unpacked.setdefault(saved.view.buffer, set()).add(saved.slot)
            return tensor
        if self._recorder is not None:
            raise UnrecordableStep("several kept results depend on a value that is changed in place")
        if saved.number is not None:  # with the dtype that torch gives a Python number
            return _wrap_number(self._values[saved.number])
        if saved.is_readable:
            return self.read(saved.view)
        raise UnreadableValue("the weight of the loss depends on a value that the program does not keep")
