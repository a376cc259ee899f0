"""Handles the closure in ``optimizer.step(closure)``, for both prepared and other optimizers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from manyhands.scripts.user_loop.coordination.coordinator import Coordinator

Closure = Callable[..., Any]

_MIXED_TERMS_WARNING = (
    "the closure's loss has terms that combine differently over workers, such as a mean and a sum. Its gradient is "
    "exact, but the line search sees another value than in one process. Make all terms means over the same values, or "
    "compute the loss from mh.gather(…)"
)


class StepArguments(NamedTuple):
    """The arguments of a call of ``step``, as a pre-hook of an optimizer returns them."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def find_closure(args: tuple[Any, ...], kwargs: dict[str, Any], *, in_hook: bool = False) -> Closure | None:
    """Return the closure among the arguments of ``step``. ``in_hook``: ``args`` begins with the optimizer."""
    position = 1 if in_hook else 0
    closure = args[position] if len(args) > position else kwargs.get("closure")
    return closure if callable(closure) else None


def replace_closure(
    args: tuple[Any, ...], kwargs: dict[str, Any], closure: Closure, *, in_hook: bool = False
) -> StepArguments:
    """Return the arguments of ``optimizer.step`` with their closure replaced by ``closure``."""
    position = 1 if in_hook else 0
    if len(args) > position:
        return StepArguments((*args[:position], closure, *args[position + 1 :]), kwargs)
    return StepArguments(args, kwargs | {"closure": closure})


def synchronize_closure(
    closure: Closure, optimizer: Optimizer, coordinator: Coordinator, *, after_backward: Callable[[], None]
) -> Closure:
    """Wrap ``closure`` so that it returns the whole batch's loss, and a line search is the same on all workers.

    ``after_backward`` has to complete the gradients. A call without a backward pass, as a line search may make,
    communicates nothing.
    """

    def evaluate(*args: Any, **kwargs: Any) -> Any:
        passes = coordinator.passes
        loss = closure(*args, **kwargs)
        if coordinator.passes == passes:
            return loss
        if coordinator.has_mixed_terms and optimizer.param_groups[0].get("line_search_fn"):
            coordinator.warn_main("line search", _MIXED_TERMS_WARNING)
        is_number = isinstance(loss, float) or (isinstance(loss, Tensor) and loss.numel() == 1)
        if is_number and coordinator.comm.size > 1:
            loss = coordinator.reduce_loss(loss)
        after_backward()
        return loss

    return evaluate
