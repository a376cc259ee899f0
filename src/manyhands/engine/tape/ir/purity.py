"""Tells from its bytecode whether a Python function can do nothing but compute with its arguments.

A function can touch only what it names. So each global, attribute and outer variable has to be known as harmless, and
any other instruction with a name, such as an import or an assignment to a global, makes it impure.
"""

import argparse
import builtins
import dis
import functools
import inspect
import math
import operator
from collections.abc import Callable, Sequence
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.nn.grad

from manyhands.engine.tape.ir.calls import is_foreign_function
from manyhands.engine.tape.ir.deferrable import DEFERRED

#: Torch's functions and methods that may be named, also in their in-place forms.
_OPERATIONS = DEFERRED | {
    "square", "clip", "negative", "multiply", "divide", "true_divide", "subtract", "matmul", "einsum", "linear",
    "gather", "scatter", "scatter_add", "index_select", "index_add", "index_fill", "logsigmoid", "relu6", "pad",
    "arctan", "greater", "less", "conv1d", "conv2d", "conv1d_input", "conv1d_weight", "conv2d_input", "conv2d_weight",
}  # fmt: skip
#: Those without such a form, with the attributes of tensors, of their results and of local lists.
_VIEWS_AND_DESCRIPTIONS = frozenset({
    "view", "view_as", "reshape", "reshape_as", "flatten", "squeeze", "unsqueeze", "expand", "expand_as", "transpose",
    "permute", "t", "T", "mT", "narrow", "split", "chunk", "unbind", "detach", "data", "contiguous", "to", "type_as",
    "float", "double", "long", "int", "bool", "byte", "size", "shape", "dim", "ndim", "numel", "nelement", "dtype",
    "device", "is_cuda", "requires_grad", "values", "indices", "append", "no_grad",
})  # fmt: skip
_TORCH_MODULES = torch, torch.nn.functional, torch.nn.grad, torch.linalg, torch.special
_BUILTINS = (
    *(abs, all, any, bool, enumerate, float, int, len, list, max, min, pow, range, reversed, round, slice, sum, tuple),
    *(zip, AssertionError, NotImplementedError, RuntimeError, ValueError),
)
_CONTEXT_ATTRIBUTES = frozenset(
    {"save_for_backward", "saved_tensors", "needs_input_grad", "mark_non_differentiable", "set_materialize_grads"}
)
_NAMESPACES = ModuleType, type, SimpleNamespace, argparse.Namespace
_CONSTANTS = frozenset({bool, int, float, str, type(None), type(...), torch.Size, torch.dtype, torch.device})
_ATTRIBUTE_LOADS = "LOAD_ATTR", "LOAD_METHOD"
#: Torch's own decorators of ``forward`` and ``backward``.
_DECORATING_MODULES = "torch.autograd.function", "torch.amp.autocast_mode"
_NAMING = frozenset({*dis.hasname, *dis.hasfree})
_ABSENT = object()


class Impure(Exception):
    """Raised for a function that may have effects, or read anything that is not watched."""


class Binding(NamedTuple):
    """What a name has meant when a function was inspected. Only that of a constant can be written."""

    value: Any
    read: Callable[[], Any]
    write: Callable[[Any], None] | None = None

    def holds(self) -> bool:
        """Return whether it still means the same."""
        present = self.read()
        return present is self.value or (is_constant(present) and repr(present) == repr(self.value))


def is_constant(x: Any) -> bool:
    """Return whether a value is immutable, and runs no code of the user's."""
    if type(x) is slice:
        x = x.start, x.stop, x.step
    return type(x) in _CONSTANTS or (type(x) is tuple and all(map(is_constant, x)))


class Inspection:
    """Collects the `bindings` on which the purity of functions rests. Its methods raise `Impure`.

    ``stored`` has the attributes that earlier functions have given to autograd's context.
    """

    def __init__(self, stored: frozenset[str] = frozenset()) -> None:
        self.bindings: list[Binding] = []
        #: The attributes of the context that are written, and those that are read.
        self.stored = set(stored)
        self.loaded: set[str] = set()
        self._seen: set[FunctionType] = set()

    def add_method(self, kind: type, name: str, *, has_context: bool, may_store: bool = False) -> None:
        """Inspect a static method, whose first argument may be the context."""
        function = self._bind_attribute(kind, name)
        while type(function) is FunctionType and function.__globals__.get("__name__") in _DECORATING_MODULES:
            function = getattr(function, "__wrapped__", None)
        if type(function) is not FunctionType or (has_context and not function.__code__.co_argcount):
            raise Impure
        self._add_function(function, function.__code__.co_varnames[0] if has_context else None, may_store=may_store)
        if not self.loaded <= self.stored | _CONTEXT_ATTRIBUTES:
            raise Impure

    def _add_function(self, function: FunctionType, context: str | None = None, *, may_store: bool = False) -> None:
        if function.__kwdefaults__ or not is_constant(function.__defaults__):
            raise Impure
        self._bind_attribute(function, "__code__")
        self._bind_attribute(function, "__defaults__")
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        self._add_code(function.__code__, function.__globals__, cells, context, may_store=may_store)

    def _add_code(
        self, code: CodeType, names: dict[str, Any], cells: dict[str, Any], context: str | None, *, may_store: bool
    ) -> None:
        for inner in code.co_consts:
            if type(inner) is CodeType:
                outer = {name: cell for name, cell in cells.items() if name in inner.co_freevars}
                self._add_code(inner, names, outer, context if context in inner.co_freevars else None, may_store=False)
        steps = list(dis.get_instructions(code))
        index, is_context = 0, False
        while index < len(steps):
            step, index = steps[index], index + 1
            name, kind = step.argval, step.opname
            is_context &= not step.is_jump_target
            if kind.startswith(("STORE_FAST", "STORE_DEREF")) and context in _list_variables(step):
                raise Impure
            if kind == "LOAD_GLOBAL":
                index = self._follow_attributes(self._bind_global(names, name), steps, index)
            elif kind == "LOAD_DEREF" and name in cells:
                index = self._follow_attributes(self._bind_attribute(cells[name], "cell_contents"), steps, index)
            elif kind in _ATTRIBUTE_LOADS and is_context:
                self.loaded.add(name)
            elif kind == "STORE_ATTR" and is_context and may_store and not _is_reserved(name):
                self.stored.add(name)
            elif step.opcode in _NAMING and not _is_harmless(step, cells):
                raise Impure
            is_context = kind.startswith(("LOAD_FAST", "LOAD_DEREF")) and _list_variables(step)[-1] == context

    def _follow_attributes(self, value: Any, steps: Sequence[dis.Instruction], index: int) -> int:
        """Inspect a value from outside, or what the next steps take from it; return the index after those."""
        owner, name = None, ""
        while isinstance(value, _NAMESPACES) and steps[index].opname in _ATTRIBUTE_LOADS:
            if steps[index].is_jump_target:
                raise Impure
            owner, name, index = value, steps[index].argval, index + 1
            value = self._bind_attribute(owner, name)
        if is_constant(value) or any(value is x for x in _BUILTINS):
            return index
        if inspect.isbuiltin(value) and value.__self__ is math:
            return index
        name = name if any(owner is x for x in _TORCH_MODULES) else getattr(value, "__name__", "")
        if is_foreign_function(value):
            if value not in self._seen:
                self._seen.add(value)
                self._add_function(value)
        elif not _is_torch_function(value, name):
            raise Impure
        return index

    def _bind_global(self, names: dict[str, Any], name: str) -> Any:
        value = names.get(name, _ABSENT)
        write = functools.partial(operator.setitem, names, name) if is_constant(value) else None
        self.bindings.append(Binding(value, functools.partial(names.get, name, _ABSENT), write))
        return self._bind_attribute(builtins, name) if value is _ABSENT else value

    def _bind_attribute(self, owner: Any, name: str) -> Any:
        is_variable = type(owner) is not FunctionType
        if isinstance(owner, _NAMESPACES):  # a descriptor could give another value each time
            found = inspect.getattr_static(owner, name, _ABSENT)
            is_plain = is_constant(found) and name in vars(owner)
            if not (is_plain or isinstance(found, (staticmethod, *_NAMESPACES)) or inspect.isroutine(found)):
                raise Impure
            is_variable = getattr(owner, "__name__", "") not in ("torch", "math", "numpy")
        try:
            value = _read_attribute(owner, name)
        except ValueError as error:  # the cell is empty
            raise Impure from error
        write = functools.partial(setattr, owner, name) if is_variable and is_constant(value) else None
        self.bindings.append(Binding(value, functools.partial(_read_attribute, owner, name), write))
        return value


def _read_attribute(owner: Any, name: str) -> Any:
    """Pass over a metaclass, since the engine takes a lookup of ``setup_context`` there for a call."""
    try:
        return type.__getattribute__(owner, name) if isinstance(owner, type) else getattr(owner, name)
    except AttributeError:
        return _ABSENT


def _list_variables(step: dis.Instruction) -> tuple[str, ...]:
    """Return the local variables of a step, which may be two."""
    return step.argval if type(step.argval) is tuple else (step.argval,)


def _is_listed(name: str) -> bool:
    return name.removesuffix("_") in _OPERATIONS or name in _VIEWS_AND_DESCRIPTIONS


def _is_torch_function(value: Any, name: str) -> bool:
    is_function = inspect.isroutine(value) or value is torch.no_grad
    return is_function and _is_listed(name) and any(vars(module).get(name) is value for module in _TORCH_MODULES)


def _is_reserved(name: str) -> bool:
    return hasattr(torch.autograd.function.BackwardCFunction, name)


def _is_harmless(step: dis.Instruction, cells: dict[str, Any]) -> bool:
    """Return whether a step only takes a listed attribute, or uses a variable that inner functions share."""
    if step.opname in _ATTRIBUTE_LOADS:
        return _is_listed(step.argval)
    is_local = step.opname in ("LOAD_DEREF", "STORE_DEREF", "MAKE_CELL") and step.argval not in cells
    return is_local or step.opname == "LOAD_CLOSURE"
