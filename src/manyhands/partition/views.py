"""Keep parameters and gradients views of their flat vectors, where a pass puts them elsewhere."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

#: A parameter, and the view of a flat vector that belongs to it.
View = tuple[Tensor, Tensor]


def moved(homes: Sequence[View]) -> list[View]:
    """The parameters whose values no longer lie in their views.

    A forward pass does that by ``weight.data = …``, and on a GPU by an RNN's ``flatten_parameters()``. Updates would
    then go to a vector that the model does not read.
    """
    return [(p, home) for p, home in homes if p.data_ptr() != home.data_ptr()]


def bring_back(homes: Sequence[View]) -> None:
    """Copy the values of the parameters that have moved into their views, and let them lie there again."""
    for parameter, home in moved(homes):
        parameter.data = home.copy_(parameter.data)


@contextlib.contextmanager
def collecting(grads: Sequence[View]) -> Iterator[None]:
    """Let a backward pass inside put gradients where it likes; afterwards copy all into their views at once.

    Adding each into a view that was set to zero takes a kernel for each parameter, which a GPU's small steps feel.
    """
    for parameter, _ in grads:
        parameter.grad = None
    try:
        yield
        views, values = list[Tensor](), list[Tensor]()
        for parameter, view in grads:
            if parameter.grad is None:
                view.zero_()
            elif parameter.grad.is_sparse:
                view.zero_().add_(parameter.grad)
            else:
                views.append(view)
                values.append(parameter.grad)
        if views:
            torch._foreach_copy_(views, values)
    finally:
        for parameter, view in grads:
            parameter.grad = view
