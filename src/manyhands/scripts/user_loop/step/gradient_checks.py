"""Warns of hooks and rescalings that treat one worker's gradient or samples as the whole batch's."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.autograd import gradient_hooks, post_accumulate_hooks
from manyhands.scripts.user_loop.losses.reader import LossSite
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.torch_hooks import BackwardFn

RESCALING_HINT = (
    "len(x) counts only this worker's samples: divide by worker.sum(len(x)), or divide the loss before backward()"
)
NONLINEAR_HOOK_WARNING = (
    "a hook changes the gradient of {}, but hooks see only this worker's part of it, so workers do not learn what one "
    "process would. Change .grad after backward() instead, e.g. with torch.nn.utils.clip_grad_value_"
)


class RescalingCheck:
    """Detects a loop that divides gradients by its local sample count, by comparing the gradient norm after backward
    and before the update in a few steps.
    """

    def __init__(self, learners: Sequence[OptimizerDriver], warn: Callable[[str, str], None]) -> None:
        self._learners = learners
        self._warn = warn
        self._is_due = False
        self._line = ""
        self._norm = 0.0
        self._passes = 0  # since the last update
        self._samples = 0  # of this worker in these passes

    def after_summed_pass(self, site: LossSite, rows: Sequence[int]) -> None:
        """Record the gradient norm and local sample count after the backward pass of a loss summed over samples."""
        self._is_due |= site.is_due
        self._passes += 1
        self._samples += max(rows, default=0)
        if not (self._is_due and rows):
            return
        self._line = site.line
        if self._learners[0].is_adopted:  # an update by hand may divide in the same expression, where nothing shows it
            self._warn(
                "rescaling",
                f"the loss at {site.line} is a sum over samples, and .grad is the whole batch's. {RESCALING_HINT}",
            )
            self._is_due = False
        else:
            self._norm = self._measure()

    def before_update(self) -> None:
        """Warn if the loop has divided the gradient by its local sample count since backward."""
        is_comparable = self._is_due and self._norm and self._samples > self._passes
        if is_comparable and math.isclose(self._measure() * self._samples, self._norm, rel_tol=1e-4):
            text = f"the gradient of the sum at {self._line} is divided by {self._samples} after backward()"
            self._warn("rescaling", f"{text}, so the update is too large. {RESCALING_HINT}")
        self._is_due = False
        self._passes = self._samples = 0

    def _measure(self) -> float:
        return math.hypot(*(float(vector.norm()) for x in self._learners for vector in x.gradients.vectors))


# -- gradient hooks ----------------------------------------------------------------------------------------------------
# Warns of hooks that change a parameter's gradient nonlinearly, since they see only their worker's part of it.
#
# The hooks are observed while they run. Reading a gradient, masking it and multiplying it by a constant are exact.


class GradientHookCheck:
    """Checks that the user's gradient hooks on the prepared optimizers' parameters are linear."""

    def __init__(self, learners: Sequence[OptimizerDriver], warn: Callable[[str, str], None]) -> None:
        self._learners = learners
        self._warn = warn
        self._tables: list[tuple[str, dict[int, Any], bool]] = []  # a parameter's name, hooks, whether they get .grad
        self._ratios: dict[tuple[str, int], Tensor] = {}  # of output to input, the first time that a hook changed it
        self._has_warned = False

    def watch(self) -> None:
        """Collect the user's gradient hooks currently on the parameters, to check them in later backward passes."""
        self._tables = [
            (span.name, table, is_post)
            for learner in (() if self._has_warned else self._learners)
            for span in learner.gradients.spans
            for table, is_post in (
                (gradient_hooks(span.parameter), False),
                (post_accumulate_hooks(span.parameter), True),
            )
            if any(not getattr(hook, "__module__", "").startswith("manyhands.") for hook in table.values())
        ]

    def run(self, backward: BackwardFn, factor: float) -> None:
        """Run a backward pass, and warn if a user's hook changes a gradient nonlinearly."""
        if not self._tables:
            return backward(factor)
        originals = [(table, dict(table)) for _, table, _ in self._tables]
        for name, table, is_post in self._tables:
            table.update({key: self._wrap(hook, (name, key), is_post=is_post) for key, hook in table.items()})
        try:
            return backward(factor)
        finally:
            for table, hooks in originals:
                table.update({key: hook for key, hook in hooks.items() if key in table})

    def _wrap(self, hook: Callable[[Tensor], Any], key: tuple[str, int], *, is_post: bool) -> Callable[[Tensor], Any]:
        def observe(argument: Tensor) -> Any:
            gradient = argument.grad if is_post else argument
            before = None if gradient is None or gradient.is_sparse else gradient.detach().clone()
            result = hook(argument)
            after = argument.grad if is_post else argument if result is None else result
            if before is not None and after is not None and not self._is_linear(key, before, after.detach()):
                self._has_warned, self._tables = True, []
                self._warn("hooks", NONLINEAR_HOOK_WARNING.format(key[0]))
            return result

        return observe

    def _is_linear(self, key: tuple[str, int], before: Tensor, after: Tensor) -> bool:
        """Return whether the hook has only masked values, or multiplied each by the same number as before."""
        if ((after == before) | (after == 0) | ~before.isfinite()).all():
            return True
        ratio = torch.where((before == 0) | (after == 0), math.nan, after / before)
        earlier = self._ratios.setdefault(key, ratio)
        return bool((torch.isclose(ratio, earlier, rtol=1e-3, atol=0) | (ratio + earlier).isnan()).all())

    def close(self) -> None:
        """Stop checking the user's gradient hooks."""
        self._tables = []
