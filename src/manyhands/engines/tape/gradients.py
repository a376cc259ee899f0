"""The gradient buffers of native programs, and their delivery to ``.grad`` as by autograd, hooks included."""

from __future__ import annotations

import collections
import inspect
import itertools
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat import (
    count_storage_users,
    foreach_add_,
    get_hook_tables,
    gradient_hooks,
    post_accumulate_hooks,
    storage_id,
)

#: The accessors of `Tensor.grad`.
GRAD: Any = Tensor.grad
_get_grad, _set_grad = GRAD.__get__, GRAD.__set__


class GradientBuffers:
    """One gradient buffer per parameter, which all native programs write and which becomes the parameter's ``.grad``.

    ``find_view`` may return that tensor, if it is part of a flat buffer. Others are allocated here. Autograd makes a
    new tensor in each step, so these are lent only as long as the loop keeps none beyond ``zero_grad``.
    """

    def __init__(self, find_view: Callable[[nn.Parameter], Tensor | None] = lambda _: None) -> None:
        self._find_view = find_view
        self._own: dict[Tensor, Tensor] = {}
        #: For each tensor that is allocated here, the alias that the loop gets views of; its storage counts them.
        self.loans: dict[Tensor, Tensor] = {}
        #: Whether the loop gets copies instead.
        self.copies = False
        #: Whether every gradient is zero, so that the next pass need not add to it.
        self.are_zero = False

    def find(self, leaf: Tensor) -> Tensor:
        """Return a parameter's gradient buffer, allocating it on first use; for an input, return a new buffer."""
        if not isinstance(leaf, nn.Parameter):
            return torch.empty_like(leaf, requires_grad=False)
        view = self._find_view(leaf)
        if view is not None and view.shape == leaf.shape and view.dtype is leaf.dtype:
            return view
        if leaf not in self._own:
            home = self._own[leaf] = torch.empty_like(leaf, requires_grad=False)
            self.loans[home] = home.new_empty(0).set_(home.untyped_storage()[:], 0, home.shape, home.stride())
        return self._own[leaf]

    def clear(self) -> None:
        """Drop the allocated gradient buffers. The programs that write them must be discarded, too."""
        self._own.clear()
        self.loans.clear()


class GradientDelivery:
    """Accumulates the gradients of one program into ``.grad``; ``gradients`` has their buffers by slot."""

    def __init__(self, homes: GradientBuffers, gradients: Mapping[int, Tensor], values: Sequence[Any]) -> None:
        # The last layer's first, as from autograd: buckets are sent in that order.
        numbers = sorted((n for n in gradients if isinstance(values[n], nn.Parameter)), reverse=True)
        self.parameters: list[nn.Parameter] = [values[number] for number in numbers]
        self._homes = homes
        self._targets = [gradients[number] for number in numbers]
        self._inputs = {n: g for n, g in gradients.items() if not isinstance(values[n], nn.Parameter)}
        self._borrowers = [p for p, home in zip(self.parameters, self._targets, strict=True) if home in homes.loans]
        self._loans = [homes.loans[home] for home in self._targets if home in homes.loans]
        self._addresses = list(map(Tensor.data_ptr, self._targets + self._loans))
        self._storages = [loan.untyped_storage() for loan in self._loans]
        self._storage_ids = list(map(storage_id, self._loans))
        self._earlier: list[tuple[Tensor, Tensor]] = []
        self._grads: list[Any] = []
        self._is_fresh = True  # no parameter has a gradient

    def has_hooks(self) -> bool:
        """Return whether any parameter has a gradient hook or a post-accumulate-grad hook."""
        return any(itertools.chain.from_iterable(map(get_hook_tables, self.parameters)))

    def is_current(self) -> bool:
        """Return whether the gradient buffers are still at the addresses that the program writes."""
        return list(map(Tensor.data_ptr, self._targets + self._loans)) == self._addresses

    def is_borrowed(self) -> bool:
        """Return whether the training loop still references an earlier gradient that the program would overwrite."""
        if not self._loans or self._homes.copies:
            return False
        # Each storage is used by its Python object and by the loan; what the loop gets is one more view.
        views = sum(map(count_storage_users, self._storage_ids)) - 2 * len(self._loans)
        return bool(views) and views != sum(map(_lies_in, map(_get_grad, self._borrowers), self._loans))

    def save_earlier(self) -> None:
        """Put aside the accumulated gradients that the program is about to overwrite."""
        self._grads = list(map(_get_grad, self.parameters))
        self._is_fresh = all(map(operator.is_, self._grads, itertools.repeat(None)))
        if not (self._is_fresh or self._homes.are_zero):
            pairs = zip(self._grads, self._targets, strict=True)
            self._earlier = [(home, home.clone()) for grad, home in pairs if _lies_in(grad, home)]

    def restore_earlier(self) -> None:
        """Restore the accumulated gradients saved by `save_earlier`, undoing the native program's writes."""
        for grad, home in zip(self._grads, self._targets, strict=True):
            if _lies_in(grad, home):
                home.zero_()
        for home, earlier in self._earlier:
            home.copy_(earlier)
        self._earlier = []
        self._grads = []

    def deliver(self, inputs: Mapping[int, Tensor]) -> None:
        """Accumulate the new gradients into ``.grad``, and continue torch's backward pass from non-leaf ``inputs``."""
        has_hooks = self.has_hooks()
        earlier, self._earlier = self._earlier, []
        grads, self._grads = self._grads, []
        self._homes.are_zero = False
        for parameter, home in zip(self.parameters, self._targets, strict=True) if has_hooks else ():
            _call_gradient_hooks(parameter, home)
        if earlier:
            foreach_add_([home for home, _ in earlier], [before for _, before in earlier])
        loans, lend = self._homes.loans, Tensor.clone if self._homes.copies else Tensor.detach
        if self._is_fresh and len(self._loans) in (0, len(self._targets)):
            collections.deque(
                map(_set_grad, self.parameters, map(lend, self._loans) if self._loans else self._targets), 0
            )
        else:
            for parameter, home, grad in zip(self.parameters, self._targets, grads, strict=True):
                if grad is None:
                    parameter.grad = lend(loans[home]) if home in loans else home
                elif not _lies_in(grad, home):
                    _accumulate(parameter, home)
        for parameter in self.parameters if has_hooks else ():
            _call_post_hooks(parameter)
        if inputs:
            self._deliver_to_inputs(inputs)

    def _deliver_to_inputs(self, inputs: Mapping[int, Tensor]) -> None:
        later = []
        for number, x in inputs.items():
            if x.is_leaf:
                _accumulate(x, self._inputs[number])
                _call_post_hooks(x)
            else:
                later.append(number)
        if later:
            run_torch_backward([inputs[n] for n in later], [self._inputs[n].clone() for n in later])

    def find_inputs(self, values: Sequence[Any]) -> dict[int, Tensor]:
        """Return the inputs that get a gradient, by slot."""
        return {number: values[number] for number in self._inputs}


def run_torch_backward(roots: Any, gradients: Any) -> None:
    """Call `torch.autograd.backward` without the wrappers installed for a user's loop, which already saw this pass."""
    inspect.unwrap(torch.autograd.backward)(roots, gradients)


def _call_gradient_hooks(parameter: Tensor, gradient: Tensor) -> None:
    for hook in list(gradient_hooks(parameter).values()):
        with torch.no_grad():
            hook_input = gradient.clone()  # the hook may keep it
            changed = hook(hook_input)
            gradient.copy_(hook_input if changed is None else changed)


def _lies_in(grad: Tensor | None, home: Tensor) -> bool:
    return grad is home or (grad is not None and not grad.is_sparse and grad.data_ptr() == home.data_ptr())


def _accumulate(leaf: Tensor, gradient: Tensor) -> None:
    if leaf.grad is None:
        leaf.grad = gradient.clone()
    elif leaf.grad.is_sparse:
        leaf.grad = gradient + leaf.grad
    else:
        leaf.grad.detach().add_(gradient)


def _call_post_hooks(leaf: Tensor) -> None:
    for hook in list(post_accumulate_hooks(leaf).values()):
        with torch.no_grad():
            hook(leaf)
