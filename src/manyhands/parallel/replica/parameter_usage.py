"""Track which parameters have received a gradient, since torch's optimizers skip those that have none."""

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from manyhands.engine.tape import observe_gradient
from manyhands.parallel.replica.updates.slice_update import ParameterSpan


class ParameterUsage:
    """The parameters that a backward pass has reached, on this rank or, after `merge_flags`, on any.

    ``spans`` has the parameters of each flat buffer. Recording a step sets their `ParameterSpan.unused` flags.
    """

    def __init__(self, spans: Sequence[Sequence[ParameterSpan]]) -> None:
        self._spans = spans
        self._used: set[str] = set()
        #: The indices of the flat buffers that may still have unused parameters.
        self.tracked_pieces = set(range(len(spans)))
        #: Whether only the current step counts, for a model that may use other parameters in each step.
        self.resets_every_step = False
        #: Whether all parameters are known to be marked as used, so that a step that uses all changes nothing.
        self.are_all_used = False

    @contextlib.contextmanager
    def record_by_hooks(self) -> Iterator[None]:
        """Record the parameters whose gradients are accumulated inside the block."""
        self._begin_step()
        hooks = [
            observe_gradient(span.parameter, functools.partial(self._mark_used, span))
            for span in itertools.chain.from_iterable(self._spans)
        ]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()
        for span in itertools.chain.from_iterable(self._spans):
            span.unused = span.name not in self._used

    def record_all_except(self, unused: Sequence[Tensor]) -> None:
        """Record a step in which every parameter but those in ``unused`` received a gradient."""
        if self.are_all_used and not unused:
            return
        self._begin_step()
        unused_ids = set(map(id, unused))
        for span in itertools.chain.from_iterable(self._spans):
            if id(span.parameter) not in unused_ids:
                self._used.add(span.name)
            span.unused = span.name not in self._used

    def get_masks(self) -> dict[int, Tensor]:
        """Return, for each tracked flat buffer, a vector with 1 for each used parameter and 0 for the others."""
        tracked = sorted(self.tracked_pieces)
        if self.are_all_used:
            return {i: torch.ones(len(self._spans[i])) for i in tracked}
        return {i: torch.tensor([float(span.name in self._used) for span in self._spans[i]]) for i in tracked}

    def merge_flags(self, piece: int) -> list[str]:
        """Adopt a flat buffer's ``unused`` flags once the ranks have synchronized them; return the unused names."""
        self._used.update(span.name for span in self._spans[piece] if not span.unused)
        unused = [span.name for span in self._spans[piece] if span.unused]
        if not unused and not self.resets_every_step:
            self.tracked_pieces.discard(piece)
        return unused

    def restart(self, *, used: set[str]) -> None:
        """Track all flat buffers again, starting from the parameters named in ``used``."""
        self._used = used
        self.tracked_pieces = set(range(len(self._spans)))
        self.are_all_used = False

    def _begin_step(self) -> None:
        self.are_all_used = False
        if self.resets_every_step:
            self._used.clear()

    def _mark_used(self, span: ParameterSpan, _parameter: Tensor) -> None:
        self._used.add(span.name)
