"""Lets a result's autograd node stand for a graph that torch has computed again, in derivatives of any order.

Such a graph is differentiated only as far as to the tensors that have *twins* in the user's graph. Each of its
gradients gets a node of the same kind, so a later pass still comes through every tensor that the user can hook.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY, alias_with_history
from manyhands._internal.torch_compat.compiler import hide_from_compiler
from manyhands.engine.tape.ir.own_function import OwnFunction
from manyhands.engine.tape.replay.check import differentiate
from manyhands.engine.tape.trace.graph import is_freed_by_backward, iter_nodes


class Twin(NamedTuple):
    """A tensor of the repeated graph, and one with the history of its counterpart in the user's."""

    repeated: Tensor
    anchor: Tensor


#: Returns a result in the repeated graph, and the twins at which its own part of that ends.
Repetition = Callable[[], tuple[Tensor, Sequence[Twin]]]


def make_anchor(x: Tensor) -> Tensor:
    """Return a tensor that leads to ``x`` in the graph, even after a change in place."""
    return x if x.is_leaf else alias_with_history(x, x.shape)


def make_seed_twin(seed: Tensor) -> Twin:
    """Return the twin of a gradient, with which a repeated graph is differentiated under ``create_graph``."""
    return Twin(seed.detach().requires_grad_(seed.requires_grad), make_anchor(seed))


def connect(x: Tensor, repeat: Repetition, parents: Iterable[Tensor]) -> Tensor:
    """Return the values ``x`` with a node that leads to the ``parents``, one for each twin of the repetition."""
    result: Tensor = _apply((x, repeat), *parents)
    return result


def connect_gradient(x: Tensor, twins: Sequence[Twin]) -> Tensor:
    """Return a gradient from a repeated graph, with a history in the user's."""
    twins = [twin for twin in twins if twin.repeated.requires_grad]
    if same := [anchor for repeated, anchor in twins if repeated is x]:
        return same[0]
    return connect(x.detach(), lambda: (x, twins), (twin.anchor for twin in twins)) if x.grad_fn else x.detach()


def follow_data(gradients: dict[int, Tensor], twins: Sequence[Twin]) -> dict[int, Tensor]:
    """Let passes through these gradients see later assignments to a leaf's ``data``, as saved tensors do."""

    def update(_: Any) -> None:
        for repeated, anchor in twins:
            if anchor.is_leaf and not repeated.is_set_to(anchor):
                repeated.data = anchor.data

    for node in {x.grad_fn for x in gradients.values()}:
        if node is not None:
            node.register_prehook(update)
    return gradients


def _stop_gradient(index: int, gradients: tuple[Tensor | None, ...]) -> tuple[Tensor | None, ...]:
    return *gradients[:index], None, *gradients[index + 1 :]


def _saves_tensors(root: Tensor, twins: Sequence[Twin]) -> bool:
    own = set(iter_nodes([root])).difference(iter_nodes(twin.repeated for twin in twins))
    return any(map(is_freed_by_backward, own))


class RepeatedStep(OwnFunction):
    """The node from `connect`. A printed loss shows its name."""

    @staticmethod
    def forward(ctx: Any, state: tuple[Tensor, Repetition], *_: Tensor) -> Tensor:
        """Return the result."""
        result, ctx.repeat = state
        # Unpacking would also reject a change of the result. The token only shows whether a pass has freed the node.
        ctx.save_for_backward(result, token := torch.empty(0, device="cpu"))
        ctx.token = weakref.ref(token)
        ctx.set_materialize_grads(False)
        return result

    @staticmethod
    @hide_from_compiler
    def backward(ctx: Any, seed: Tensor | None) -> tuple[Tensor | None, ...]:
        """Differentiate the repeated result by its twins."""
        if seed is None:
            return (None,) * len(ctx.needs_input_grad)
        root, twins = ctx.repeat()
        if ctx.token() is None and _saves_tensors(root, twins):
            _ = ctx.saved_tensors  # raises torch's error for a second pass
        own = make_seed_twin(seed) if torch.is_grad_enabled() else None
        ends = {number: twin.repeated for number, twin in enumerate(twins)}
        with contextlib.ExitStack() as hooks:
            for x in ends.values():
                if x.grad_fn is not None:
                    hooks.enter_context(x.grad_fn.register_prehook(functools.partial(_stop_gradient, x.output_nr)))
            found = differentiate([root], ends, [own.repeated if own else seed], retain=True, creates_graph=bool(own))
        if own:  # a gradient may depend on the result itself, as that of tanh does
            twins = [*twins, own, Twin(root, ctx.saved_tensors[0])]
            found = {number: connect_gradient(x, twins) for number, x in found.items()}
        return None, *map(found.get, ends)


# Unlike ``apply``, this is not intercepted.
_apply = FUNCTION_APPLY.__get__(None, RepeatedStep)
