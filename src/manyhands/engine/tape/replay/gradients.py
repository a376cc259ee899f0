"""The gradient buffers of native programs, and their delivery to ``.grad``.

A hook can read or change anything in the middle of a backward pass, so a step whose parameters have one ends as
a region. The exceptions are our own `observe_gradient`, and the reducers of DistributedDataParallel.
A ``grad_dtype`` of its own counts as a hook, since autograd converts each part of such a gradient.
"""

import functools
import inspect
import itertools
import operator
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.utils.hooks import RemovableHandle

from manyhands._internal.torch_compat.autograd import (
    FUNCTION_APPLY,
    get_hook_tables,
    node_hook_tables,
    post_accumulate_hooks,
    run_engine,
)
from manyhands._internal.torch_compat.kernels import clone_all, foreach_add_
from manyhands._internal.torch_compat.tensors import count_storage_users, make_layout_check, storage_id
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.ir.memory import make_untracked_alias
from manyhands.engine.tape.ir.own_function import OwnFunction
from manyhands.engine.tape.ir.reasons import Cause, Reason

#: The accessors of `Tensor.grad`.
GRAD: Any = Tensor.grad
_get_grad, _set_grad = operator.attrgetter("grad"), GRAD.__set__
#: Unlike ``detach``, this needs no dispatcher.
_get_data = operator.attrgetter("data")
_get_grad_dtype = operator.attrgetter("grad_dtype")
HOOK_REASON = Reason("a parameter has a hook", Cause.HOOK)
_KEY = "manyhands.reducers"
_AT_END, _EARLY = range(2)

#: Gets the factors of a pass that begins, by the ids of their parameters, and returns those that it needs packed. It
#: gets none when the pass has ended.
FactorListener = Callable[[Mapping[int, Any]], Sequence[Any]]


class _Observer(functools.partial[None]):
    """Marks a hook from `observe_gradient`."""

    is_early = False
    listener: FactorListener | None = None


def observe_gradient(
    parameter: Tensor,
    notify: Callable[[Tensor], None],
    *,
    is_early: bool = False,
    listener: FactorListener | None = None,
) -> RemovableHandle:
    """Call ``notify(parameter)`` once a backward pass has accumulated its gradient.

    A native pass does that at its end, unless the hook ``is_early``. It offers its factors to the ``listener``.
    """
    observer = _Observer(notify)
    observer.is_early, observer.listener = is_early, listener
    return parameter.register_post_accumulate_grad_hook(observer)  # type: ignore[no-untyped-call, no-any-return]


def _find_early_hook(parameter: Tensor) -> _Observer | ReducerMark | None:
    hooks = reversed(list(post_accumulate_hooks(parameter).values()))  # a new replica's are the last
    return next((x for x in hooks if isinstance(x, _Observer) and x.is_early), None) or find_early_mark(parameter)


def is_awaited_early(parameter: Tensor) -> bool:
    """Return whether an exchange wants a parameter's gradient while the backward pass goes on."""
    if not parameter.is_cpu and any(_iter_tables([parameter])):  # torch's own reducer overlaps on a GPU
        return True
    return _find_early_hook(parameter) is not None


def find_factor_listener(parameter: Tensor) -> FactorListener | None:
    """Return the listener of the exchange that awaits a parameter's gradient early, if there is one."""
    return None if (hook := _find_early_hook(parameter)) is None else hook.listener


class ParameterHooks:
    """Finds the hooks of parameters and of the autograd nodes that accumulate their gradients."""

    _alive: ClassVar[weakref.WeakSet[ParameterHooks]] = weakref.WeakSet()

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._trained = [parameter for parameter in parameters if parameter.requires_grad]
        self._nodes = [get_gradient_edge(parameter).node for parameter in self._trained]
        self._node_tables = [table for node in self._nodes for table in node_hook_tables(node)]
        self._node_tables += map(get_reducer_table, self._nodes)
        self._alive.add(self)

    @classmethod
    def holds_node(cls, parameter: Tensor) -> bool:
        """Return whether any instance keeps the node of a parameter alive."""
        return any(p is parameter for hooks in list(cls._alive) for p in hooks._trained)

    def plan_none(self) -> WalkerRow:
        """Return whether there surely is no hook."""
        has_no_tables = w.any_of(
            w.yields(get_hook_tables, self._trained, [(None, None)] * len(self._trained)),
            w.not_(w.call(any, w.each(any, w.each(get_hook_tables, self._trained)))),  # a removed hook leaves its table
        )
        has_own_dtypes = w.yields(_get_grad_dtype, self._trained, [p.dtype for p in self._trained])
        return w.all_of(has_no_tables, has_own_dtypes, w.not_(w.call(any, self._node_tables)))

    def find_kinds(self) -> set[type]:
        """Return the types of all hooks."""
        tables = itertools.chain(self._node_tables, *map(get_hook_tables, self._trained))
        conversions = {torch.dtype for p in self._trained if _get_grad_dtype(p) is not p.dtype}
        return {type(hook) for table in filter(None, tables) for hook in table.values()} | conversions

    def has_foreign(self) -> bool:
        """Return whether any hook is neither a reducer's nor comes from `observe_gradient`."""
        return bool(self.find_kinds() - {_Observer, ReducerMark})


class GradientBuffers:
    """One gradient buffer per parameter, which all native programs write and which becomes the parameter's ``.grad``.

    ``find_view`` may return that tensor, if it is part of a flat buffer. Others are allocated here. Autograd makes a
    new tensor in each step, so the loop gets these only as long as it keeps none beyond ``zero_grad``.
    """

    def __init__(self, find_view: Callable[[nn.Parameter], Tensor | None] = lambda _: None) -> None:
        self._find_view = find_view
        self._own: dict[int, tuple[Tensor, Tensor]] = {}  # by `id`, each parameter with its buffer
        #: For each tensor that is allocated here, the alias that the loop gets views of; its storage counts them.
        self.aliases: dict[Tensor, Tensor] = {}
        #: Whether the loop gets copies instead.
        self.copies = False
        #: Whether every gradient is zero, so that the next pass need not add to it.
        self.are_zero = False

    def find(self, leaf: Tensor) -> Tensor:
        """Return a parameter's gradient buffer, allocating it on first use."""
        assert isinstance(leaf, nn.Parameter)
        view = self._find_view(leaf)
        if view is not None and view.shape == leaf.shape and view.dtype is leaf.dtype:
            return view
        _, buffer = self._own.get(id(leaf), (leaf, None))
        if buffer is None or buffer.shape != leaf.shape or buffer.dtype is not leaf.dtype:
            buffer = torch.empty_like(leaf, requires_grad=False)
            self._own[id(leaf)] = leaf, buffer
            self.aliases[buffer] = make_untracked_alias(buffer)
        return buffer

    def forget(self, parameters: Iterable[int]) -> bool:
        """Drop the buffers of the parameters with these ids; return whether there were any."""
        dropped = [entry[1] for key in parameters if (entry := self._own.pop(key, None))]
        if dropped:  # a delivery may be reading the table
            self.aliases = dict(self.aliases)
            for buffer in dropped:
                self.aliases.pop(buffer, None)
        return bool(dropped)

    def keep_only(self, parameters: set[int]) -> None:
        """Drop the buffers of all parameters but those with these ids."""
        self.forget(set(self._own) - parameters)

    def clear(self) -> None:
        """Drop the allocated gradient buffers. The programs that write them must be discarded, too."""
        self._own.clear()
        self.aliases.clear()


class GradientDelivery:
    """Accumulates the gradients of one program into ``.grad``; ``gradients`` has their buffers by slot."""

    def __init__(self, buffers: GradientBuffers, gradients: Mapping[int, Tensor], values: Sequence[Any]) -> None:
        # The last layer's first, as from autograd: buckets are sent in that order.
        self.numbers = numbers = sorted(gradients, reverse=True)
        self.parameters: list[nn.Parameter] = [values[number] for number in numbers]
        self.buffers = buffers
        self._reducers = ReducerNotice(self.parameters)
        self._targets = [gradients[number] for number in numbers]
        aliases = buffers.aliases
        self._aliased_parameters = [
            p for p, buffer in zip(self.parameters, self._targets, strict=True) if buffer in aliases
        ]
        self._aliases = [aliases[buffer] for buffer in self._targets if buffer in aliases]
        shared = [aliases.get(buffer, buffer) for buffer in self._targets]  # no other tensor's memory can be taken away
        addresses = list(map(Tensor.data_ptr, self._targets))
        self._storages = [alias.untyped_storage() for alias in self._aliases]
        self._storage_ids = list(map(storage_id, self._aliases))
        self._earlier: list[tuple[Tensor, Tensor]] = []
        self._grads: list[Any] = []
        self._is_fresh = True  # no parameter has a gradient
        #: Returns whether the gradient buffers are still at the addresses that the program writes.
        self.is_current = w.make_table("has_buffers", [], w.yields(Tensor.data_ptr, shared, addresses))
        self._is_in_place = False  # each has its buffer as its gradient
        grads = w.argument(0)
        have_layouts = w.apply(make_layout_check(self._targets), w.call(tuple, grads))
        are_in_place = w.all_of(have_layouts, w.yields(Tensor.data_ptr, grads, addresses))
        self._are_in_place = w.make_table("are_in_place", ["grads"], are_in_place)
        #: Sets the gradients of parameters that have none.
        self.hand_over = w.make_table("hand_over_gradients", [], *self._plan_hand_over())

    def plan_fresh(self) -> WalkerRow:
        """Return whether no parameter has a gradient, and the loop keeps none that the program would overwrite."""
        are_unreferenced = w.yields(count_storage_users, self._storage_ids, [2] * len(self._aliases))
        return w.all_of(w.yields(_get_grad, self.parameters, [None] * len(self.parameters)), are_unreferenced)

    def _plan_hand_over(self) -> Iterator[WalkerRow]:
        to_grad = w.choose(w.fields(self.buffers).copies, Tensor.clone, _get_data)
        if self._aliases:
            yield w.each(_set_grad, self._aliased_parameters, w.each(to_grad, self._aliases))
        views = [
            pair for pair in zip(self.parameters, self._targets, strict=True) if pair[1] not in self.buffers.aliases
        ]
        if views:
            yield w.each(_set_grad, *map(list, zip(*views, strict=True)))

    def is_referenced(self) -> bool:
        """Return whether the training loop still references an earlier gradient that the program would overwrite."""
        if not self._aliases or self.buffers.copies:
            return False
        # Each storage is used by its Python object and by the alias; what the loop gets is one more view.
        views = sum(map(count_storage_users, self._storage_ids)) - 2 * len(self._aliases)
        return bool(views) and views != sum(map(_lies_in, map(_get_grad, self._aliased_parameters), self._aliases))

    def will_add(self) -> bool:
        """Return whether the next pass adds to earlier gradients."""
        return not self.buffers.are_zero and any(p.grad is not None for p in self.parameters)

    def save_earlier(self) -> None:
        """Put aside the accumulated gradients that the program is about to overwrite."""
        self._grads = list(map(_get_grad, self.parameters))
        self._is_fresh = all(map(operator.is_, self._grads, itertools.repeat(None)))
        self._is_in_place = not self._is_fresh and self._are_in_place(self._grads)
        if not (self._is_fresh or self.buffers.are_zero):
            pairs = zip(self._grads, self._targets, strict=True)
            buffers = [buffer for grad, buffer in pairs if self._is_in_place or _lies_in(grad, buffer)]
            self._earlier = list(zip(buffers, clone_all(buffers), strict=True))

    def restore_earlier(self) -> None:
        """Restore the accumulated gradients saved by `save_earlier`, undoing the native program's writes."""
        for grad, buffer in zip(self._grads, self._targets, strict=False):  # none are left after `accumulate`
            if _lies_in(grad, buffer):
                buffer.zero_()
        for buffer, earlier in self._earlier:
            buffer.copy_(earlier)
        self._earlier = []
        self._grads = []

    def accumulate(self) -> None:
        """Accumulate the new gradients into ``.grad``."""
        earlier, self._earlier = self._earlier, []
        grads, self._grads = self._grads, []
        self.buffers.are_zero = False
        if earlier:
            foreach_add_([buffer for buffer, _ in earlier], [before for _, before in earlier])
        aliases, to_grad = self.buffers.aliases, Tensor.clone if self.buffers.copies else _get_data
        if self._is_fresh:
            self.hand_over()
        elif not self._is_in_place:
            sums, addends = [], []
            for parameter, buffer, grad in zip(self.parameters, self._targets, grads, strict=True):
                if grad is None:
                    parameter.grad = to_grad(aliases[buffer]) if buffer in aliases else buffer
                elif grad.is_sparse:
                    parameter.grad = buffer + grad
                elif not _lies_in(grad, buffer):
                    sums.append(grad.detach())
                    addends.append(buffer)
            if sums:
                foreach_add_(sums, addends)

    def finish(self, inputs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """Call the hooks that follow accumulation, and let torch go on from ``inputs`` and their gradients."""
        if any(itertools.chain.from_iterable(map(get_hook_tables, self.parameters))):
            with torch.no_grad():
                for parameter in self.parameters:
                    for notify in list(post_accumulate_hooks(parameter).values()):
                        notify(parameter)
        if (root := self._reducers.find_root()) is not None:
            run_accumulating_pass((root,), (root.detach(),), retains=True)
        if inputs:
            run_accumulating_pass(*zip(*inputs, strict=True))


class GradientSnapshot:
    """The ``.grad`` of a delivery's parameters before a backward pass that is checked."""

    def __init__(self, delivery: GradientDelivery) -> None:
        self._parameters = dict(zip(delivery.numbers, delivery.parameters, strict=True))
        self._grads = {n: p.grad for n, p in self._parameters.items() if p.grad is not None}
        self._values = {n: x.detach().clone() for n, x in self._grads.items() if x.is_sparse or x.any()}

    def find_added(self, expected: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Return what each ``.grad`` has gained, or the ``expected`` value where the sum's rounding hides the rest."""
        added = {n: p.grad.detach() for n, p in self._parameters.items() if p.grad is not None}
        for number in self._values.keys() & added.keys() & expected.keys():
            total, earlier = added[number], self._values[number].to_dense()
            if torch.equal(total, wanted := earlier + expected[number]):
                added[number] = expected[number]
                continue
            rounding = 2 * torch.finfo(total.dtype).eps
            is_hidden = torch.isclose(total, wanted, rtol=rounding, atol=0.0, equal_nan=True)
            added[number] = torch.where(is_hidden, expected[number], total - earlier)
        return added

    def restore(self) -> None:
        """Give each parameter its earlier gradient, with the earlier values."""
        for number, parameter in self._parameters.items():
            parameter.grad = grad = self._grads.get(number)
            if grad is not None and not grad.is_sparse:
                grad.detach().copy_(self._values[number]) if number in self._values else grad.detach().zero_()


def run_accumulating_pass(roots: Sequence[Tensor], gradients: Sequence[Tensor], *, retains: bool = False) -> None:
    """Run a backward pass that adds to ``.grad``."""
    if run_engine is None:
        run_torch_backward(roots, gradients, retains=retains)
    else:
        run_engine(roots, gradients, retains, False, (), allow_unreachable=True, accumulate_grad=True)


def run_torch_backward(roots: Any, gradients: Any, *, retains: bool = False) -> None:
    """Call `torch.autograd.backward` without the wrappers installed for a user's loop, which already saw this pass."""
    inspect.unwrap(torch.autograd.backward)(roots, gradients, retains)


def _lies_in(grad: Tensor | None, buffer: Tensor) -> bool:
    return grad is buffer or (grad is not None and not grad.is_sparse and grad.data_ptr() == buffer.data_ptr())


# -- reducers ----------------------------------------------------------------------------------------------------------
# Tells `DistributedDataParallel` of the gradients that a native program has computed.
#
# Its reducer waits in C++ hooks of the nodes that accumulate gradients, and reads ``.grad`` from there. So a backward
# pass that reaches those nodes without any gradient makes it do all that it would have done in torch's own pass.


class ReducerMark:
    """Stands for a reducer's hook, which Python cannot see, among the hooks of a parameter."""

    def __init__(self, listener: FactorListener | None = None) -> None:
        self.listener = listener


#: Most processes have none, and need not look at each parameter's node.
_early_marks: weakref.WeakSet[ReducerMark] = weakref.WeakSet()


def get_reducer_table(node: Any) -> dict[int, ReducerMark]:
    """Return the live table of marks on the node that accumulates a parameter's gradient."""
    return node.metadata.setdefault(_KEY, {})  # type: ignore[no-any-return]


def _iter_tables(parameters: Iterable[Tensor]) -> Iterator[dict[int, ReducerMark]]:
    for parameter in parameters:
        if parameter.requires_grad:
            with torch.inference_mode(False), torch.enable_grad():
                table = get_reducer_table(get_gradient_edge(parameter).node)
            yield table


def mark_reduced(parameters: Iterable[Tensor]) -> None:
    """Note that a reducer may wait for these parameters. It keeps their nodes alive, and with them the marks."""
    for table in _iter_tables(parameters):
        table[_AT_END] = ReducerMark()


def mark_early(parameters: Iterable[Tensor], listener: FactorListener | None = None) -> None:
    """Let programs hand these gradients to their reducer when they are final. Its hook must then use no engine."""
    for table in _iter_tables(parameters):
        table[_EARLY] = ReducerMark(listener)
        _early_marks.add(table[_EARLY])


def unmark_early(parameters: Iterable[Tensor]) -> None:
    """Let programs hand these gradients over at their end again."""
    for table in _iter_tables(parameters):
        table.pop(_EARLY, None)


def find_early_mark(parameter: Tensor) -> ReducerMark | None:
    """Return a parameter's mark of `mark_early`, if it has one."""
    return next((table.get(_EARLY) for table in _iter_tables([parameter])), None) if _early_marks else None


class _Arrival(OwnFunction):
    """Leads a backward pass to the nodes of its arguments."""

    @staticmethod
    def forward(ctx: Any, *parameters: Tensor) -> Tensor:
        ctx.gradients = (None,) * len(parameters)
        return torch.empty((), dtype=torch.float32, device="cpu")

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> tuple[None, ...]:
        return ctx.gradients  # type: ignore[no-any-return]


class ReducerNotice:
    """Finds the root of the pass that announces the gradients of ``parameters``."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._nodes = [get_gradient_edge(parameter).node for parameter in parameters]
        self._tables = list(map(get_reducer_table, self._nodes))
        self._root: Tensor | None = None

    def find_root(self) -> Tensor | None:
        """Return None if no reducer waits. The pass has to retain its graph."""
        if self._root is None and any(self._tables):
            with torch.enable_grad():
                self._root = FUNCTION_APPLY.__get__(None, _Arrival)(*self._parameters)
        return self._root
