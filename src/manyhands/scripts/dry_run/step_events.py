"""Tells a listener of a script's backward passes and updates, for `check`, `advise` and ``--compare``.

Only the outermost call counts: one optimizer may step another, and a subclass of Tensor enters ``backward`` twice.
"""

import sys
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from manyhands._internal.call_stack import CodeOwner, get_module_name, get_owner, iter_frames
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.tape import wrappers


class StepListener:
    """Receives the events of `StepEvents`, and ignores those that a subclass does not handle."""

    def before_backward(self, loss: Any) -> None:
        """Handle the start of a backward pass from ``loss``."""

    def after_backward(self, loss: Any) -> None:
        """Handle the end of a backward pass that has not raised."""

    def before_update(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Handle the start of an optimizer's step; return other arguments for it, or None."""

    def after_update(self, optimizer: Optimizer) -> None:
        """Handle the end of an optimizer's step."""


class StepEvents:
    """The hooks in torch that call one `StepListener`."""

    def __init__(self, listener: StepListener) -> None:
        self.is_in_backward = False
        #: Whether the last backward pass has asked by a keyword to keep its graph.
        self.retains_graph = False
        #: The callers of `begin_update`. torch calls no hook after a step that raises, but its frame leaves the stack.
        self._update_frames: list[FrameType] = []
        self._listener = listener
        self._hooks: list[RemovableHandle] = []

    def install(self, backward_entries: Iterable[tuple[Any, str]] = ()) -> None:
        """Hook all optimizers, and permanently the functions that count as a backward pass, each by owner and name."""
        self._hooks = [
            register_optimizer_step_pre_hook(self.begin_update),
            register_optimizer_step_post_hook(self.end_update),
        ]
        for owner, name in backward_entries:
            intercept_torch(owner, name, self._run_backward)

    def ignore_updates(self) -> None:
        """Remove the hooks of optimizers."""
        for hook in self._hooks:
            hook.remove()

    def is_in_update(self) -> bool:
        """Return whether the caller runs inside an optimizer's step."""
        return bool(self._list_open_updates())

    def begin_update(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Note the start of a step, also of one that does more than torch's hooks enclose."""
        enclosing = self._list_open_updates()
        self._update_frames = [*enclosing, sys._getframe(1)]
        return None if enclosing else self._listener.before_update(optimizer, args, kwargs)

    def end_update(self, optimizer: Optimizer, *_: Any) -> None:
        """Note the end of a step, which also ends without an event when the caller of `begin_update` returns."""
        frames = self._list_open_updates()
        self._update_frames = frames[:-1]
        if len(frames) == 1:
            self._listener.after_update(optimizer)

    def _list_open_updates(self) -> list[FrameType]:
        return [frame for frame in self._update_frames if frame in iter_frames(sys._getframe(1))]

    def _run_backward(self, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.is_in_backward or _is_called_by_engine():
            return run(*args, **kwargs)
        loss = args[0] if args else kwargs.get("tensors", kwargs.get("outputs"))
        loss = loss[0] if isinstance(loss, list | tuple) and len(loss) == 1 else loss
        self.retains_graph = bool(kwargs.get("retain_graph"))
        self._listener.before_backward(loss)
        self.is_in_backward = True
        try:
            result = run(*args, **kwargs)
        finally:
            self.is_in_backward = False
        self._listener.after_backward(loss)
        return result


def _is_called_by_engine() -> bool:
    for frame in iter_frames(sys._getframe(1)):
        if get_owner(frame) in (CodeOwner.LIBRARY, CodeOwner.USER):
            break
        module = get_module_name(frame)
        # The wrappers only pass on the calls of a script.
        if module.startswith("manyhands.engine.") and module != wrappers.__name__:
            return True
    return False
