"""Keep parameters and gradients as views of their flat buffers, even if a pass moves them to other storage."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence

from torch import Tensor

from manyhands._internal.torch_compat.kernels import foreach_copy_

#: A parameter, and the view of a flat vector that belongs to it.
View = tuple[Tensor, Tensor]


class StorageTracker:
    """Tracks the storage of some parameters, to detect when they leave their flat buffer.

    A forward pass moves them by ``weight.data = …``, and on a GPU by an RNN's ``flatten_parameters()``. Updates would
    then go to a vector that the model does not read.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._parameters = list(parameters)
        self._homes = [p.data for p in self._parameters]
        self._addresses = [home.data_ptr() for home in self._homes]

    def restore_storage(self) -> None:
        """Copy each parameter that has moved back into its original storage, and point it there again.

        A parameter that has changed its dtype or device is left where it is.
        """
        if list(map(Tensor.data_ptr, self._parameters)) == self._addresses:
            return
        for parameter, home, address in zip(self._parameters, self._homes, self._addresses, strict=True):
            if parameter.data_ptr() != address and (parameter.dtype, parameter.device) == (home.dtype, home.device):
                parameter.data = home.copy_(parameter.data)

    def has_changed_layout(self) -> bool:
        """Return whether a parameter has another dtype, device or shape than its place in the flat vector."""
        pairs = zip(self._parameters, self._homes, strict=True)
        return any((p.dtype, p.device, p.shape) != (home.dtype, home.device, home.shape) for p, home in pairs)


@contextlib.contextmanager
def collect_gradients(grads: Sequence[View]) -> Iterator[list[Tensor]]:
    """Let backward passes in the block allocate their own gradients, then copy all into their views at once.

    Accumulating into zeroed views takes one kernel per parameter, which slows down small steps on a GPU. A recorded
    step writes into the views itself. Yields a list that afterwards holds the parameters without a gradient.
    """
    for parameter, _ in grads:
        parameter.grad = None
    unused: list[Tensor] = []
    try:
        yield unused
        views, values = list[Tensor](), list[Tensor]()
        for parameter, view in grads:
            grad = parameter.grad
            if grad is view:
                continue
            if grad is None:
                view.zero_()
                unused.append(parameter)
            elif grad.is_sparse:
                view.zero_().add_(grad)
            else:
                views.append(view)
                values.append(grad)
        if views:
            foreach_copy_(views, values)
    finally:
        for parameter, view in grads:
            parameter.grad = view
