"""Runs operators on real tensors, and gives their results symbolic sizes."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.draws import GENERATOR, get_generator
from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.torch_compat.operators import argument_defaults
from manyhands._internal.torch_compat.tensors import DISABLED_TORCH_FUNCTION, make_wrapper_subclass, without_dispatch
from manyhands._internal.torch_compat.trees import tree_map
from manyhands.engine.tape.ir.deferrable import get_name, is_view
from manyhands.engine.tape.ir.instructions import TorchCall, View, flatten
from manyhands.engine.tape.ir.memory import count_spanned_elements
from manyhands.engine.tape.ir.reasons import Cause, UnrecordableStep, match_step_errors
from manyhands.engine.tape.ir.sizes import (
    MIN_SYMBOL,
    Size,
    SizeSpace,
    decide_equal,
    find_last_symbol,
    get_hint,
    is_symbolic,
)
from manyhands.engine.tape.trace.recorder import DETACH, AtenRecorder, find_changed_arguments
from manyhands.engine.tape.trace.symbolic import layers, shapes, views
from manyhands.engine.tape.trace.symbolic.functions import REPLACEMENTS, use_symbolic_matmul
from manyhands.engine.tape.trace.symbolic.nodes import SYMBOLIC_TYPES, from_torch, to_torch
from manyhands.engine.tape.trace.symbolic.views import Shape, UnderivableShape, expect, match

RULES = views.RULES | shapes.RULES | layers.RULES
_CPU = torch.device("cpu")
#: What C++ calls when it needs the sizes of a `SymbolicTensor` as plain integers.
_QUERIES = frozenset({torch.ops.aten.size.default, torch.ops.aten.stride.default})
#: The arguments that may be symbolic numbers: the rules guard them, or torch accepts any value. Others are pinned.
FREE_ARGUMENTS = frozenset({
    "size", "input_size", "input_sizes", "output_size", "bias_sizes", "normalized_shape", "split_size", "split_sizes",
    "stride", "storage_offset", "start", "end", "index", "k", "n", "m", "low", "high", "repeats", "shifts", "diagonal",
    "pad", "N", "C", "HxW", "num_weights", "self", "other", "value", "fill_value", "s", "min", "max", "step",
})  # fmt: skip
#: What code may also raise if it gets a symbol for an integer.
_SYMBOL_ERRORS = AttributeError, KeyError, SystemError


class SymbolicTensor(Tensor):
    """A tensor without memory that has the sizes of its ``geometry`` and stands for a ``concrete`` one."""

    concrete: Tensor
    geometry: View
    recorder: SymbolicRecorder
    #: The `SizeSpace.version` at which the geometry was simplified.
    simplified_at: int

    __torch_function__ = DISABLED_TORCH_FUNCTION

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Outside the recorder, keep views symbolic, and compute all else for the recorded sizes."""
        if func in _QUERIES or is_view(func):
            return args[0].recorder.__torch_dispatch__(func, types, args, kwargs)
        return func(*_to_concrete(args, []), **{key: _to_concrete([x], [])[0] for key, x in (kwargs or {}).items()})

    def __repr__(self) -> str:  # type: ignore[override]
        return f"SymbolicTensor({self.geometry.shape}, {self.dtype})"


class SymbolicRecorder(AtenRecorder):
    """A recorder whose `code` holds for all sizes that pass the guards of ``space``."""

    resolves_conjugates = False

    def __init__(self, space: SizeSpace) -> None:
        super().__init__()
        self.space = space
        #: The operators and functions whose sizes were pinned because they could not be derived.
        self.underived: set[str] = set()
        self._layouts: dict[tuple[Any, ...], tuple[Any, ...]] = {}

    def wrap(self, x: Tensor, shape: Shape, stride: Shape) -> Tensor:
        """Return a leaf with these sizes that stands for ``x``, which begins at the start of its storage."""
        x = self.unwrap(x)
        view = self.simplify(View(self.view_of(x).buffer, 0, self._guard_dims(shape), tuple(stride), x.dtype))
        assert _describes(view, x)
        if is_symbolic(span := count_spanned_elements(view.shape, view.stride)):
            view.buffer.size_B = span * x.dtype.itemsize
        return self._attach(x, view)

    def unwrap(self, x: Tensor) -> Tensor:
        """Return the values of a tensor in the recorded step, detached."""
        return (x.concrete if type(x) is SymbolicTensor else x).detach()

    def to_argument(self, size: Any) -> Any:
        """Return a size as torch functions take it."""
        return to_torch(self.space.simplify(size))

    def from_result(self, x: Any) -> Any:
        """Return a symbolic number from torch as a size, and other values as they are."""
        return self.space.simplify(from_torch(x))

    def view_of(self, x: Tensor, *, is_new: bool = False) -> View:
        """Return the `View` for a tensor, with symbolic sizes if it has any."""
        if type(x) is not SymbolicTensor:
            return super().view_of(x, is_new=is_new)
        if x.simplified_at != self.space.version:
            x.geometry = self.simplify(x.geometry)
            x.simplified_at = self.space.version
        return x.geometry

    def simplify(self, view: View) -> View:
        """Return a view without the symbols that guards have tied to others."""
        if not self.space.version:
            return view
        simplify = self.space.simplify
        view.buffer.size_B = simplify(view.buffer.size_B)
        shape = tuple(map(simplify, view.shape))
        return View(view.buffer, simplify(view.offset), shape, tuple(map(simplify, view.stride)), view.dtype)

    def finish(self) -> None:
        """Simplify all of `code`, so that sizes which have to be equal are the same object."""
        for buffer in self._buffers.values():
            buffer.size_B = self.space.simplify(buffer.size_B)
        for call in self.code if self.space.version else ():
            if isinstance(call, TorchCall):
                call.args = self._simplify_tree(call.args)
                call.kwargs = {key: self._simplify_tree(x) for key, x in call.kwargs.items()}
                call.results = self._simplify_tree(call.results)

    def _simplify_tree(self, tree: Any) -> Any:
        if type(tree) is list:
            return [self._simplify_tree(x) for x in tree]
        return self.simplify(tree) if type(tree) is View else self.space.simplify(tree)

    def call(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Call a torch function inside the mode. If it rejects symbolic sizes, pin them and call it again."""
        if func is torch.nn.functional.one_hot:  # it does not check the classes of a subclass
            raise UnrecordableStep("a torch function reads a value of the step into Python or C++", Cause.CALL)
        start = len(self.code)
        generator = get_generator()  # of its own, if the call draws
        state = generator.get_state()
        try:
            with use_symbolic_matmul():
                result = REPLACEMENTS[func](*args, **kwargs) if func in REPLACEMENTS else NotImplemented
                return func(*args, **kwargs) if result is NotImplemented else result
        except UnrecordableStep:
            raise
        except match_step_errors() + unless_signaled(*_SYMBOL_ERRORS):
            name = get_function_name(func)
            self.underived.add(name)
        tensors = [x for x in flatten([*args, *kwargs.values()]) if isinstance(x, Tensor)]
        if any(self.view_of(x).buffer in call.writes for call in self.code[start:] for x in tensors):
            raise UnrecordableStep(f"{name} needs fixed sizes")
        del self.code[start:]
        if generator is not GENERATOR:
            generator.set_state(state)
        try:
            return func(*tree_map(self._pin_argument, args), **tree_map(self._pin_argument, kwargs))
        except match_step_errors() + unless_signaled(*_SYMBOL_ERRORS) as error:
            raise UnrecordableStep(f"{name} needs fixed sizes") from error

    def _pin_argument(self, x: Any) -> Any:
        self._pin(self._to_views(x))
        if type(x) is SymbolicTensor:
            self._restride(x, self.view_of(x))
        return self.from_result(x)

    def _pin(self, tree: Any) -> None:
        for x in flatten(tree):
            for size in (x.offset, *x.shape, *x.stride) if type(x) is View else (x,):
                self.space.pin(size)

    def _to_views(self, tree: Any, *, is_new: bool = False) -> Any:
        kind = type(tree)
        if kind is int:
            return tree
        if kind is SymbolicTensor:
            return self.view_of(tree)
        return self.from_result(tree) if kind in SYMBOLIC_TYPES else super()._to_views(tree, is_new=is_new)

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if func is DETACH and type(x := args[0]) is SymbolicTensor:
            return self._attach(func(x.concrete), self.view_of(x))
        if func in _QUERIES:
            self.underived.add(get_name(func))
            self._pin(self.view_of(args[0]))
            return func(args[0].concrete)
        return super().__torch_dispatch__(func, types, args, kwargs)

    def _run(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any], operands: list[Any]) -> Any:
        symbolic: list[Any] = []
        concrete = _to_concrete(args, symbolic)
        named = kwargs and dict(zip(kwargs, _to_concrete(list(kwargs.values()), symbolic), strict=True))
        result = super()._run(func, concrete, named, operands)
        reads_storage = get_name(func).startswith("as_strided")
        if not symbolic and not reads_storage:
            return result
        results = flatten(result)
        geometries: list[View | None]
        bound = dict(argument_defaults(func))
        bound.update(zip(bound, operands, strict=False))
        for key, x in kwargs.items():
            bound[key] = self._to_views(x)
        try:
            if any(type(x) is not SymbolicTensor for x in symbolic):
                self._pin_options(func, bound, results)
            derived = _find_rule(func)(*bound.values())
            if is_view(func):
                geometries = list(map(self._check_view, flatten(derived), results))
            elif concrete and result is concrete[0]:
                match(operands[0].shape, derived)
                _guard_overlaps(operands[0], flatten(operands[1:]))
                return args[0]
            elif type(derived) is shapes.Each:
                pairs = zip(derived.shapes, results, strict=True)
                geometries = [None if x is None or x.shape == (0,) else self._lay_out(shape, x) for shape, x in pairs]
            else:
                geometries = [self._lay_out(derived, x) for x in results]
        except UnderivableShape:
            self.underived.add(get_name(func))
            self._pin([*bound.values(), reads_storage and operands[0].buffer.size_B])
            geometries = [None] * len(results)
        if type(result) is Tensor and geometries[0] and not (concrete and result is concrete[0]):
            return self._attach(result, geometries[0])
        owners = {id(x.concrete): x for x in symbolic if type(x) is SymbolicTensor}
        for index, (x, view) in enumerate(zip(results, geometries, strict=True)):
            if id(x) in owners:
                results[index] = self._restride(owners[id(x)], view or self.view_of(x))
            elif args and x is args[0]:  # a plain tensor cannot get symbolic strides in place
                self._pin(view)
            elif view is not None:
                results[index] = self._attach(x, view)
        if not any(geometries) and not any(type(x) is SymbolicTensor for x in results):
            return result
        return type(result)(results) if isinstance(result, list | tuple) else results[0]

    def _pin_options(self, func: Any, bound: dict[str, Any], results: list[Any]) -> None:
        """Pin the numbers that no rule guards, among them those that may overflow a small dtype."""
        dtypes = (x.dtype for x in (*results, *bound.values()) if isinstance(x, (Tensor, View)))
        may_overflow = not is_view(func) and any(x.itemsize < 4 and x is not torch.bool for x in dtypes)
        for name, x in bound.items():
            is_free = name in FREE_ARGUMENTS and (type(x) is list or not may_overflow)
            if not is_free and find_last_symbol(x) >= 0:
                self._pin(x)
                bound[name] = self._simplify_tree(x)

    def _guard_dims(self, shape: Shape) -> tuple[Any, ...]:
        """Return a shape in which each dim is a constant, or at least `MIN_SYMBOL`."""
        return tuple([n if type(n) is int or n.lowest >= MIN_SYMBOL or n >= MIN_SYMBOL else int(n) for n in shape])

    def _check_view(self, view: View, x: Tensor) -> View:
        expect(_describes(view, x))
        shape = self._guard_dims(view.shape)
        return view if shape == view.shape else View(view.buffer, view.offset, shape, view.stride, view.dtype)

    def _lay_out(self, shape: Shape | None, x: Tensor) -> View | None:
        """Return the view of a new, dense tensor, with its dims in the order that torch has chosen."""
        if shape is None:
            return None
        real = super().view_of(x, is_new=True)
        if (key := (tuple(shape), real.shape, real.stride)) not in self._layouts:
            expect(tuple(map(get_hint, shape)) == real.shape)
            shape = self._guard_dims(shape)
            steps = {}
            count = 1
            for dim in reversed(real.order):
                if real.shape[dim] > 1:
                    expect(real.stride[dim] == get_hint(count))
                    steps[real.stride[dim]] = count
                    count *= shape[dim]
            steps[get_hint(count)] = count
            self._layouts[key] = shape, tuple(steps.get(n, n) for n in real.stride), count if real.size else 0
        sizes, stride, count = self._layouts[key]
        expect(real.offset == 0 and real.buffer.storage is None)
        real.buffer.size_B = count * real.dtype.itemsize
        return View(real.buffer, 0, sizes, stride, real.dtype)

    def _attach(self, x: Tensor, view: View) -> Tensor:
        if Size not in map(type, (*view.shape, *view.stride, view.offset)):
            return x
        wrapper = _make_wrapper(view)
        wrapper.concrete = x
        wrapper.geometry = view
        wrapper.recorder = self
        wrapper.simplified_at = 0
        return wrapper

    def _restride(self, x: SymbolicTensor, view: View) -> Tensor:
        with without_dispatch():
            x.data = _make_wrapper(view)
        x.geometry = view
        x.simplified_at = 0
        return x


def _make_wrapper(view: View) -> SymbolicTensor:
    shape = list(map(to_torch, view.shape))
    stride = list(map(to_torch, view.stride))
    wrapper: SymbolicTensor = make_wrapper_subclass(
        SymbolicTensor, shape, stride, to_torch(view.offset), dtype=view.dtype, device=_CPU, storage_size=0
    )
    return wrapper


def _to_concrete(items: Sequence[Any], symbolic: list[Any]) -> list[Any]:
    """Return arguments as they are in the recorded step, and append those that differ to ``symbolic``."""
    concrete = list(items)
    for index, x in enumerate(items):
        kind = type(x)
        if kind is SymbolicTensor or kind in SYMBOLIC_TYPES:
            symbolic.append(x)
            concrete[index] = x.concrete if kind is SymbolicTensor else get_hint(from_torch(x))
        elif kind is list or kind is tuple:
            concrete[index] = _to_concrete(x, symbolic)
    return concrete


def _describes(view: View, x: Tensor) -> bool:
    hints = list(map(get_hint, (view.offset, *view.shape, *view.stride)))
    return hints == [x.storage_offset(), *x.shape, *x.stride()]


def _guard_overlaps(target: View, operands: list[Any]) -> None:
    """Guard whether the operands of an in-place operator overlap its target, which torch may reject."""
    for x in operands:
        is_alias = type(x) is View and x.buffer is target.buffer and x != target
        pairs = (x, target), (target, x)
        if is_alias and all(a.offset < b.offset + count_spanned_elements(b.shape, b.stride) for a, b in pairs):
            for a, b in zip((x.offset, *x.stride), (target.offset, *target.stride), strict=False):
                decide_equal(a, b)


@functools.cache
def _find_rule(func: Any) -> Callable[..., Any]:
    names = list(argument_defaults(func))
    name = get_name(func)
    has_out = name != "native_batch_norm" and find_changed_arguments(func, names, {}) not in ([], names[:1])
    rule = RULES.get(f"{name}.{str(func).rpartition('.')[2]}") or RULES.get(name)
    if has_out or not (rule or torch.Tag.pointwise in func.tags):
        raise UnderivableShape
    return rule or shapes.broadcast_operands
