"""Moves the gradients that the user's backward has left in ``.grad`` into the flat buffers that strategies exchange.

The loop keeps its own ``zero_grad``, in any form. A gradient that is not the view into the flat buffer is copied there,
and a parameter without one counts as unused, as it does for torch's optimizers.
"""

import contextlib
import operator
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.engine.tape import observe_gradient
from manyhands.parallel.interfaces import Piece
from manyhands.parallel.replica.updates.slice_update import ParameterSpan

_get_grad = operator.attrgetter("grad")


class FlatGradients:
    """Keeps the gradients of one optimizer's parameters as views into flat buffers, in the order of ``spans``."""

    def __init__(self, pieces: Sequence[Piece], spans: Sequence[Sequence[ParameterSpan]]) -> None:
        self.vectors = [piece.grad for piece in pieces]
        self.spans = [span for of_piece in spans for span in of_piece]
        self.parameters = [span.parameter for span in self.spans]
        self.views: list[Tensor] = [p.grad for p in self.parameters if p.grad is not None]
        self.index = {id(view): i for i, view in enumerate(self.views)}
        # `Module.to` and `p.grad.data = …` keep the Python object of a view, but give it other memory.
        self._homes = [view.data for view in self.views]
        #: Whether `collect` has just cleared all views, for a pass whose buckets leave early.
        self.is_zero = False
        self._addresses = [view.data_ptr() for view in self.views]
        self._graphs: dict[int, Tensor] = {}  # the gradients that can be differentiated again
        self._reached = [False] * len(self.views)
        self._window: list[Tensor] = []  # the weighted sum over the micro-batches so far
        self.clear()

    def clear(self) -> None:
        """Drop all gradients."""
        for parameter in self.parameters:
            parameter.grad = None

    def take_zero(self) -> bool:
        """Return `is_zero` for the pass that begins, after which it no longer holds."""
        was_zero, self.is_zero = self.is_zero, False
        return was_zero

    def collect(self) -> None:
        """Make every ``.grad`` the view into its flat buffer, with the values that it has; zeros for None."""
        if list(map(Tensor.data_ptr, self.views)) != self._addresses:
            self._restore_views()
        if all(map(operator.is_, map(_get_grad, self.parameters), self.views)):
            return
        for i, (parameter, view) in enumerate(zip(self.parameters, self.views, strict=True)):
            if parameter.grad is not view:
                self._take(i)

    def _restore_views(self) -> None:
        for parameter, view, home in zip(self.parameters, self.views, self._homes, strict=True):
            if view.data_ptr() != home.data_ptr():
                if parameter.grad is view:
                    parameter.grad = view.data
                view.data = home

    def _take(self, i: int) -> None:
        parameter, view = self.parameters[i], self.views[i]
        grad = parameter.grad
        self._reached[i] = grad is not None
        if self._graphs:
            self._graphs.pop(i, None)
        if grad is None:
            view.zero_()
        elif grad.is_sparse:
            view.zero_().add_(grad)
        elif grad.requires_grad:
            self._graphs[i] = grad
            view.copy_(grad.detach())
        else:
            view.copy_(grad)
        parameter.grad = view

    def attach_graphs(self) -> None:
        """Reattach the graphs of gradients from ``create_graph=True``; their derivatives cover only local samples."""
        for i, grad in self._graphs.items():
            if self.parameters[i].grad is self.views[i]:
                with torch.enable_grad():
                    self.parameters[i].grad = self.views[i] + (grad - grad.detach())
        self._graphs.clear()

    @contextlib.contextmanager
    def track_reached(self) -> Iterator[None]:
        """Record which parameters backward reaches inside the block, for passes that accumulate into existing
        gradients.
        """

        def note(i: int) -> torch.utils.hooks.RemovableHandle:
            return observe_gradient(self.parameters[i], lambda _: self._reached.__setitem__(i, True))

        with contextlib.ExitStack() as hooks:
            for i, parameter in enumerate(self.parameters):
                if parameter.requires_grad:
                    hooks.enter_context(note(i))
            yield

    def note_reached(self, written: Sequence[Tensor]) -> None:
        """Mark the parameters whose gradients the native engine has written directly into the flat buffers."""
        if not all(self._reached):
            ids = set(map(id, written))
            self._reached = [old or id(p) in ids for p, old in zip(self.parameters, self._reached, strict=True)]

    def used(self) -> list[bool]:
        """Return for each parameter whether a plain loop would have a gradient for it now. Call `collect` first."""
        if all(self._reached):
            return list(self._reached)
        return [reached or bool(view.any()) for reached, view in zip(self._reached, self.views, strict=True)]

    def keep_only(self, used: Sequence[bool]) -> None:
        """Set the gradients of parameters that are not ``used`` to None, so that they are not updated."""
        self._reached = list(used)
        for parameter, is_used in () if all(used) else zip(self.parameters, used, strict=True):
            if not is_used:
                parameter.grad = None

    def owns(self, gradients: Sequence[Tensor]) -> list[bool]:
        """Return for each of ``gradients`` whether it is the ``.grad`` of one of the parameters."""
        if all(map(self.index.__contains__, map(id, gradients))):
            return [True] * len(gradients)
        own = self.views_by_gradient()
        return [id(gradient) in own for gradient in gradients]

    def views_by_gradient(self) -> dict[int, Tensor]:
        """Map the ``id`` of each present ``.grad`` to the view that `collect` puts in its place."""
        return {id(p.grad): view for p, view in zip(self.parameters, self.views, strict=True)}

    def are_assigned(self) -> bool:
        """Return whether some ``.grad`` is a tensor other than its view into the flat buffer."""
        return any(
            p.grad is not None and p.grad is not view for p, view in zip(self.parameters, self.views, strict=True)
        )

    def stamp(self) -> list[tuple[int, int] | None]:
        """Return a value that changes when a backward pass reaches any of the parameters."""
        return [None if (grad := p.grad) is None else (id(grad), tensor_version(grad)) for p in self.parameters]

    def scale(self, factor: float) -> None:
        """Multiply all gradients by ``factor``; a factor of 0 also clears NaNs."""
        self.collect()
        for vector in self.vectors:
            vector.mul_(factor) if factor else vector.zero_()

    def hold(self, weight: float) -> None:
        """Put a micro-batch's gradients aside, where the loop's clipping and ``zero_grad`` do not reach them."""
        self._window = self._window or [torch.zeros_like(vector) for vector in self.vectors]
        for held, vector in zip(self._window, self.vectors, strict=True):
            held.add_(vector, alpha=weight)
            vector.zero_()

    def release(self, total_weight: float) -> None:
        """Set the gradients to the weighted mean of the micro-batches that `hold` has put aside."""
        for held, vector in zip(self._window, self.vectors, strict=True):
            torch.div(held, total_weight or 1.0, out=vector)
            held.zero_()
