"""Runs an optimizer's ``step`` and its closure between the exchange of gradients and the end of the step."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands._internal.arguments import are_defaults
from manyhands._internal.torch_compat.optimizers import mark_stepped
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Partners
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.step.learner import OptimizerDriver

Closure = Callable[..., Any]

_MIXED_TERMS_WARNING = (
    "the closure's loss has terms that combine differently over workers, such as a mean and a sum. Its gradient is "
    "exact, but the line search sees another value than in one process. Make all terms means over the same values, or "
    "compute the loss from mh.gather(…)"
)


def run_step(
    coordinator: Coordinator, learner: OptimizerDriver, method: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Run a prepared optimizer's original ``step`` method, with the strategy's communication before and after it."""
    mark_stepped(learner.optimizer)  # or a scheduler warns where servers or slices update
    closure = None
    if args or kwargs:
        closure = find_closure(args, kwargs)
        options = {name: value for name, value in kwargs.items() if name != "closure"}
        if _is_step_replaced(coordinator, learner) and not are_defaults(method, args[1:], options):
            raise BadInput(
                f"{type(learner.optimizer).__name__}.step() with {', '.join(options) or 'further arguments'}: servers "
                "or shards update the weights in this plan, and take only a closure. Use the default strategy, "
                "without shard."
            )
    coordinator.in_step = True
    try:
        if closure is None:
            result = method(*args, **kwargs) if coordinator.begin_update(learner) else None
            coordinator.end_update(learner)
            return result

        def call_with(replacement: Closure) -> Any:
            arguments = replace_closure(args, kwargs, replacement)
            return method(*arguments.args, **arguments.kwargs)

        if _calls_closure_first(learner.optimizer) or not _is_updated_by_user_optimizer(coordinator, learner):
            return _step_after_closure(coordinator, learner, call_with, closure)
        return _step_with_closure(coordinator, learner, call_with, closure)
    finally:
        coordinator.in_step = False


def _calls_closure_first(optimizer: Optimizer) -> bool:
    """Return whether the optimizer calls its closure once and before all else, as torch's do except for L-BFGS."""
    return type(optimizer).step.__module__.startswith("torch.optim.") and not isinstance(optimizer, torch.optim.LBFGS)


def _is_updated_by_user_optimizer(coordinator: Coordinator, learner: OptimizerDriver) -> bool:
    """Return whether every step of the loop is an update by the user's own optimizer."""
    return coordinator.plan.micro_batches == 1 and not _is_step_replaced(coordinator, learner)


def _is_step_replaced(coordinator: Coordinator, learner: OptimizerDriver) -> bool:
    """Return whether slices or servers update the weights, instead of the user's own optimizer."""
    return learner.replica.sliced or coordinator.plan.strategy.exchange.partners in (Partners.SERVERS, Partners.ROUND)


def _step_with_closure(
    coordinator: Coordinator, learner: OptimizerDriver, call_with: Callable[[Closure], Any], closure: Closure
) -> Any:
    """Run an optimizer step that may evaluate its closure at any time, exchanging gradients after each evaluation."""
    has_begun = False

    def complete_gradients() -> None:
        nonlocal has_begun
        if has_begun:
            coordinator.complete_gradients(learner)
        else:
            has_begun = True
            coordinator.begin_update(learner)

    coordinator.complete_gradients(learner)
    result = call_with(synchronize_closure(closure, learner.optimizer, coordinator, after_backward=complete_gradients))
    if not has_begun:
        coordinator.begin_update(learner)
    coordinator.end_update(learner)
    return result


def _step_after_closure(
    coordinator: Coordinator, learner: OptimizerDriver, call_with: Callable[[Closure], Any], closure: Closure
) -> Any:
    """Call the closure first, since its gradients decide whether the optimizer is called at all."""
    with torch.enable_grad():
        result = closure()
    stamps: list[object] = []

    def replay() -> Any:
        if stamps != [learner.stamp()] and not _calls_closure_first(learner.optimizer):
            raise BadInput(
                f"{type(learner.optimizer).__name__} calls its closure again, or after it has changed weights or "
                f"gradients. That cannot work with {coordinator.plan.strategy} and micro_batches="
                f"{coordinator.plan.micro_batches}. Use the default strategy, without micro_batches."
            )
        stamps.clear()
        return result

    if coordinator.begin_update(learner):
        if not _calls_closure_first(learner.optimizer):
            stamps.append(learner.stamp())
        result = call_with(replay)
    coordinator.end_update(learner)
    return result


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
