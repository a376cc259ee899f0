"""The function mode that puts off the elementwise calls of an optimizer's step.

The calls since the last computation are a path in a tree, whose edges are tables. So a call that has come at this place
before needs no Python of ours, and one that has not adds an edge. Each node has the programs of its path.
"""

import functools
import operator
import struct
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.torch_compat.modes import push_function_mode, remove_function_mode, without_function_modes
from manyhands._internal.torch_compat.operators import FOREACH_PREFIX
from manyhands._internal.torch_compat.optimizers import SET_GRAD_ENABLED
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_compat.tensors import increment_versions, make_layout_check, swap_tensors
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import count_threads, load_kernel
from manyhands.engine.kernels.bindings.tensor_list import is_dense
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.patches.checks import CHECK_FACTOR
from manyhands.engine.patches.python_update.program import (
    FORMULAS,
    CallSlots,
    DeferredCall,
    ProgramCheck,
    UpdateProgram,
    play,
)
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.defer.placeholders import make_placeholder
from manyhands.engine.tape.ir.calls import TensorMetadata, is_foreign_function, is_in_place
from manyhands.engine.tape.lower.builder import takes_arguments
from manyhands.engine.tape.match.arguments import ARGS, KWARGS, NUMBERS
from manyhands.engine.tape.match.log import DESCRIPTIONS

#: These neither read nor write values, unless the first argument is a placeholder of which they take an alias.
_ALIASES, _IDLE = frozenset({"data", "detach"}), DESCRIPTIONS - {"type"} | {"grad"}
_ARITHMETIC = frozenset({Tensor.add_, Tensor.mul_, Tensor.item})
#: After these, memory can be read where no mode sees it.
_EXPORTS = frozenset({"numpy", "__array__", "__dlpack__", "data_ptr", "untyped_storage", "storage"})
#: Seconds that a deferred call and each of its elements save, and that any other call and each computation cost.
CALL_GAIN_S, ELEMENT_GAIN_S, CALL_LOSS_S, COMPUTATION_LOSS_S = 1e-6, 1e-10, 1e-6, 2e-5
#: The number of steps after which the gain is judged.
JUDGED_STEPS = 4
MAX_EDGES, MAX_PROGRAMS = 50_000, 8


class _CallNode(dict[Any, Table]):
    """The edges by function, and the programs for the calls that lead here."""

    slots: CallSlots | None = None
    #: The slots of the given tensors that have one element.
    singles: tuple[int, ...] = ()
    addresses: Sequence[int] = ()
    owners: tuple[int, ...] | None = None

    @functools.cached_property
    def programs(self) -> dict[object, UpdateProgram]:
        return {}


class UpdateDeferral(TorchFunctionMode):
    """Replays the steps of one optimizer, which ``subject`` names in a warning."""

    def __init__(self, subject: str) -> None:
        super().__init__()
        #: Why torch should take all further steps.
        self.reason = ""
        self.node = self._root = _CallNode()
        self._subject = subject
        self._calls: list[DeferredCall] = []
        self._given: list[Any] = []
        self._slots_by_id: dict[int, int] = {}
        self._indexed = self._edges = self._steps = 0
        self._gain_s = 0.0
        self._idle = {SET_GRAD_ENABLED}
        self._arena = Arena()
        self._computation: Any = weakref.WeakMethod(self.compute)

    def run(self, step: Callable[[], Any]) -> Any:
        """Take a step."""
        try:
            push_function_mode(self)
            return step()
        finally:
            try:
                self.leave()
            finally:
                self.leave()  # again, after a signal
            self._steps += 1
            if self._steps == JUDGED_STEPS and self._gain_s <= 0:
                self.reason = self.reason or "few of its calls work element by element"

    def leave(self) -> None:
        """Stop intercepting calls, and compute."""
        remove_function_mode(self)
        self.compute()

    def call_outside(self, closure: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a step's closure as if nothing were deferred."""
        self.leave()
        loss = closure(*args, **kwargs)
        push_function_mode(self)
        return loss

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if (table := self.node.get(func)) and (result := table(self, func, args, kwargs)) is not None:
            return result
        kwargs = kwargs or {}
        if func in self._idle:
            return func(*args, **kwargs)
        self._gain_s -= CALL_LOSS_S
        if func in _ARITHMETIC and not kwargs and all(map(self._is_apart, args)):  # such as a count of steps
            return func(*args)
        name = get_function_name(func)
        if name in _IDLE:
            self._idle.add(func)
        elif name.startswith(FOREACH_PREFIX) and (result := self._call_for_each(name, args, kwargs)):
            return args[0] if name.endswith("_") else result
        elif name.strip("_") in FORMULAS and self._add_edge(func, args, kwargs):
            return self.__torch_function__(func, types, args, kwargs)
        elif name not in _ALIASES or not args or is_deferred_tensor(args[0]):
            if name in _EXPORTS:
                self.reason = f"it calls {name}"
                self._root.clear()
            self.compute()
        return func(*args, **kwargs)

    def _is_apart(self, x: Any) -> bool:
        """Return whether an argument is a number, or a single value with memory that no deferred call uses."""
        if type(x) is not Tensor:
            return type(x) in NUMBERS
        if x.dim() or x.untyped_storage().nbytes() != x.itemsize:
            return False
        return x.data_ptr() not in map(Tensor.data_ptr, map(self._given.__getitem__, self.node.singles))

    def _call_for_each(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
        """Make a foreach function's call for each tensor, as torch does on the CPU; return nothing if it is unknown."""
        name = name.removeprefix(FOREACH_PREFIX).replace("maximum", "clamp_min").replace("minimum", "clamp_max")
        lists = [x for x in args if isinstance(x, list | tuple)]
        if (
            name.strip("_") not in FORMULAS
            or not lists
            or lists[0] is not args[0]
            or kwargs.keys() - {"alpha", "value"}
        ):
            return ()
        has_value = name.startswith("addc") and len(args) == 4
        if len(set(map(len, lists))) > 1 or any(isinstance(x, Tensor) and (has_value or x.dim()) for x in args):
            return ()
        method = getattr(Tensor, name)
        rows = zip(*(x if isinstance(x, list | tuple) else [x] * len(lists[0]) for x in args), strict=True)
        if has_value:
            return tuple([self.__torch_function__(method, (), x[:3], {"value": x[3]}) for x in rows])
        return tuple([self.__torch_function__(method, (), x, kwargs) for x in rows])

    def _add_edge(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Teach the present node a call; return False if it cannot be deferred."""
        values, known = self._given, self._slots_by_id
        known |= {id(x): n for n, x in enumerate(values[self._indexed :], self._indexed) if isinstance(x, Tensor)}
        self._indexed = len(values)
        if self.reason or (formula := _find_formula(func, args, kwargs, known)) is None:
            return False
        has_grad = w.is_(w.call(torch.is_grad_enabled), torch.is_grad_enabled())
        guards = [has_grad, w.fits(ARGS, values, {n: known.get(id(x)) for n, x in enumerate(args)})]
        guards += [KWARGS, w.fits(KWARGS, values, {k: known.get(id(x)) for k, x in kwargs.items()})] if kwargs else []
        guards += [] if kwargs else [w.not_(KWARGS)]
        new: list[WalkerRow] = []
        arguments, node = [], _CallNode()
        node.singles = self.node.singles
        for key, x in (*enumerate(args), *kwargs.items()):
            arguments.append(known.get(id(x), len(values) + len(new)))
            if id(x) not in known:
                new.append(item := w.item(KWARGS if isinstance(key, str) else ARGS, key))
                if isinstance(x, Tensor):
                    guards.append(w.call(make_layout_check([x]), item))
                    node.singles += (arguments[-1],) * (x.numel() == 1)
                else:
                    guards.append(w.is_(item, None) if x is None else w.contains(NUMBERS, w.call(type, item)))
        result, cell = dict(zip(kwargs, arguments[len(args) :], strict=True)).get("out", arguments[0]), []
        if not (is_in_place(func) or "out" in kwargs):
            like = max((x for x in (*args, *kwargs.values()) if isinstance(x, Tensor)), key=Tensor.dim)
            form = TensorMetadata(like.shape, like.stride(), like.dtype, requires_grad=False, is_leaf=True)
            result, cell = len(values) + len(new), [make_placeholder(form, self._computation)]
            new.append(w.item(cell, 0))
        call = DeferredCall(func, formula, arguments, list(kwargs), result, cell)
        mode, earlier = w.argument(0), self.node.get(func)
        rows = *(w.call(values.append, x) for x in new), w.call(self._calls.append, call)
        follow = w.do(*rows, w.set_(w.fields(mode, UpdateDeferral).node, node), w.item(values, result))
        otherwise = earlier and w.call(earlier, mode, None, ARGS, KWARGS)
        row = w.choose(w.all_of(*guards), follow, otherwise)
        self.node[func] = w.make_table("defer", ["mode", "func", "args", "kwargs"], row)
        self._edges += 1
        if self._edges == MAX_EDGES:
            self.reason = "its calls keep changing"
        return True

    def compute(self, _reason: object = None) -> None:
        """Compute the deferred calls."""
        if not self._calls:
            return
        with without_function_modes():
            node, calls, values = self.node, self._calls, self._given
            is_new = node.slots is None
            slots = node.slots = node.slots or CallSlots(calls, values)
            held = slots.find_held(values)
            unsaved = sum(values[number].numel() for number in held)
            self._gain_s += len(calls) * CALL_GAIN_S + (slots.elements - unsaved) * ELEMENT_GAIN_S - COMPUTATION_LOSS_S
            self._slots_by_id, self._indexed = {}, 0
            if slots.note_numbers(values) or len(node.programs) > MAX_PROGRAMS:
                node.programs.clear()
            if is_new or self.reason or (owners := _find_owners(node, slots.tensors, values)) is None:
                return self._play(slots, held)
            if (program := node.programs.get(key := (owners, held, count_threads()))) is None:
                program = node.programs[key] = UpdateProgram(
                    calls, slots, values, self._arena, owners=owners, held=held
                )
            real = list(values)
            for number in held:
                real[number] = TensorMetadata.of(values[number]).allocate()
            program.uses += 1
            is_checked = program.uses == CHECK_FACTOR ** (program.uses.bit_length() // 2)
            check = ProgramCheck(calls, slots, real, owners, held) if is_checked else None
            program.set_numbers(values)
            given = values[:] if check else real
            self._hand_over(program.run, slots, held, real)
            if check and not check.agrees(given, self._subject):
                self.reason = "the native update differs from torch's"
        return None

    def _play(self, slots: CallSlots, held: Sequence[int]) -> None:
        real = None
        try:
            real = play(self._calls, self._given, held)
        finally:  # no call is made twice
            if real is None:
                self.reason = "a step was interrupted"
                self._root.clear()
            self._hand_over(len, slots, held if real else (), real or self._given[:])

    def _hand_over(self, run: Callable[[Any], Any], slots: CallSlots, held: Sequence[int], real: list[Any]) -> None:
        placeholders, results = ([x[n] for n in held] for x in (self._given, real))
        written = list(map(real.__getitem__, slots.written))
        _load_hand_over()(self, run, real, placeholders, results, [slots.cells[n] for n in held], written)


@functools.cache
def _load_hand_over() -> Table:
    """Return the table that computes, and fills the placeholders. No Python runs in it, and so no signal's handler."""
    names = "mode", "run", "values", "placeholders", "results", "cells", "written"
    mode, run, values, placeholders, results, cells, written = map(w.argument, range(len(names)))
    fields = w.fields(mode, UpdateDeferral)
    rows = w.call(run, values), w.each(swap_tensors, placeholders, results), w.call(increment_versions, written)
    renew = w.each(list.clear, cells), w.each(list.append, cells, results)
    reset = w.call(list.clear, fields._calls), w.call(list.clear, fields._given), w.set_(fields.node, fields._root)
    return w.make_table("hand_over", names, *rows, *renew, *reset)


def _find_formula(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], known: Mapping[int, int]) -> Any:
    """Return the formula of a call on dense tensors of one layout, single values and numbers; else None."""
    given, name = (*args, *kwargs.values()), get_function_name(func).strip("_")
    tensors = [x for x in given if isinstance(x, Tensor)]
    if not args or not isinstance(args[0], Tensor) or is_foreign_function(func):
        return None
    if not all(id(x) in known or (is_dense(x) and x.numel() and not is_deferred_tensor(x)) for x in tensors):
        return None
    like = args[0] if is_in_place(func) else max((x for x in args if isinstance(x, Tensor)), key=Tensor.dim)
    if "out" in kwargs and getattr(kwargs["out"], "shape", None) != like.shape:  # torch would resize it
        return None
    for x in tensors:
        is_alike = x.shape == like.shape and (
            x.stride() == like.stride() or (x.is_contiguous() and like.is_contiguous())
        )
        if (x.dim() and not is_alike) or (x.requires_grad and torch.is_grad_enabled()):
            return None
    if not all(isinstance(x, Tensor) or type(x) in NUMBERS or (x is None and name == "clamp") for x in given):
        return None
    formula = FORMULAS[name]
    if name.startswith(("add", "sub")) and len(args) == (4 if name.startswith("addc") else 3):
        formula = functools.partial(_move_factor, formula)
    small = [torch.ones([1] * x.dim(), dtype=x.dtype, device="cpu") if isinstance(x, Tensor) else x for x in given]
    try:
        is_valid = takes_arguments(formula, len(args), *kwargs.keys() - {"out"}) and isinstance(
            func(*small[: len(args)], **dict(zip(kwargs, small[len(args) :], strict=True))), Tensor
        )
    except unless_signaled(TypeError, RuntimeError):  # torch raises it again at the real call
        return None
    return formula if is_valid else None


def _move_factor(formula: Callable[..., Any], x: Any, factor: Any, *others: Any) -> Any:
    """Apply a formula to the arguments of an old signature, such as ``x.add_(alpha, y)``."""
    return formula(x, *others, factor)


def _find_owners(node: _CallNode, numbers: Sequence[int], values: Sequence[Any]) -> tuple[int, ...] | None:
    """Return for each tensor the first slot with the same memory; None if two overlap otherwise."""
    tensors = list(map(values.__getitem__, numbers))
    if (addresses := list(map(Tensor.data_ptr, tensors))) != node.addresses:
        blocks = list(zip(addresses, map(Tensor.numel, tensors), map(Tensor.dim, tensors), strict=True))
        first = dict(zip(reversed(blocks), reversed(numbers), strict=True))
        starts, sizes = (struct.pack(f"{len(first)}q", *map(operator.itemgetter(n), first)) for n in (0, 1))
        are_disjoint = load_kernel("mh_are_disjoint", "ppl", "i")(starts, sizes, len(first))
        node.owners, node.addresses = tuple(map(first.__getitem__, blocks)) if are_disjoint else None, addresses
    return node.owners
