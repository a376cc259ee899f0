"""Keeps one optimizer for each slice of a flat buffer that a strategy updates; slices may change from step to step.

When the bounds change, optimizer state moves with its elements into the new updates. State from a checkpoint is kept
until an update asks for its elements.
"""

import logging
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.parallel.interfaces import Piece, StateSlice
from manyhands.parallel.replica.sparse_tables import RowUpdate
from manyhands.parallel.replica.updates.cloned_update import ClonedUpdate, has_modes
from manyhands.parallel.replica.updates.slice_update import UNSTORABLE_SUFFIX, ParameterSpan, SliceOptimizer
from manyhands.parallel.replica.updates.vector_update import (
    FusedUpdate,
    VectorUpdate,
    find_fused_rule,
    find_rule_for_buffer,
)

log = logging.getLogger(__name__)


class SliceOptimizers:
    """The per-slice optimizers of all of a replica's flat buffers. Buffers and their parameters may be added later."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, pieces: Sequence[Piece], spans: Sequence[Sequence[ParameterSpan]]
    ) -> None:
        self._optimizer, self._pieces, self._spans = optimizer, pieces, spans
        self.slices: dict[tuple[int, int, int], SliceOptimizer] = {}  # by flat buffer and bounds
        self.rows: dict[int, RowUpdate] = {}  # by sparse flat buffer
        self._found_inf: Tensor | None = None
        self._saved: Sequence[StateSlice] = ()
        self._lost: set[tuple[str, str]] = set()  # optimizer state that no checkpoint can hold and a warning has named

    def __call__(self, i: int, lo: int, hi: int) -> None:
        """Update elements ``[lo, hi)`` of flat buffer ``i``, or the rows of a sparse one that have a gradient."""
        update = self.rows.get(i) or self.get_slice(i, lo, hi)
        update()

    def get_slice(self, i: int, lo: int, hi: int) -> SliceOptimizer:
        """Return the optimizer for elements ``[lo, hi)`` of dense flat buffer ``i``, cached until the bounds change."""
        try:
            return self.slices[i, lo, hi]
        except KeyError:
            return self._create_slice(i, lo, hi)

    def use_eval_weights(self) -> bool:
        """Switch to the weights for evaluation; return whether they differ from the trained ones."""
        return any([update.use_eval_weights() for update in self.slices.values()])

    def use_train_weights(self) -> None:
        """Switch back to the weights that are trained."""
        for update in self.slices.values():
            update.use_train_weights()

    def refresh_unused(self, i: int) -> None:
        """Handle a change in the set of parameters that are in use in flat buffer ``i``."""
        for (piece, _, _), update in self.slices.items():
            if piece == i:
                update.refresh_unused()

    def fuse(self, found_inf: Tensor) -> bool:
        """Switch to fused optimizer kernels, which the flag ``found_inf`` can cancel; return whether all flat buffers
        will use them. Call this before the first update.
        """
        self._found_inf = found_inf
        return not self.slices and all(find_fused_rule(self._optimizer, piece) for piece in self._pieces)

    def _make(self, i: int, lo: int, hi: int) -> SliceOptimizer:
        piece, spans = self._pieces[i], self._spans[i]
        if self._found_inf is not None and (rule := find_fused_rule(self._optimizer, piece)):
            return FusedUpdate(self._optimizer, rule, piece, spans, lo, hi, self._found_inf)
        rule = find_rule_for_buffer(self._optimizer, piece)
        if rule is None:
            return ClonedUpdate(self._optimizer, piece, spans, lo, hi)
        return VectorUpdate(self._optimizer, rule, piece, spans, lo, hi)

    def _create_slice(self, i: int, lo: int, hi: int) -> SliceOptimizer:
        """Create the optimizer for a new slice, taking over the state of the existing slices that overlap it.

        What lies outside the new bounds stays in updates of its own. Raises if a parameter's elements have had
        different numbers of updates, so that their state cannot be joined; no strategy does so on purpose.
        """
        update = self._make(i, lo, hi)
        update.load(self._saved)
        overlapping = {at: u for at, u in self.slices.items() if at[0] == i and at[1] < hi and lo < at[2]}
        states = {at: u.state() for at, u in overlapping.items()}
        self._check_mergeable(i, lo, hi, list(overlapping), [s for state in states.values() for s in state])
        for (_, a, b), state in states.items():
            update.load(state)
            del self.slices[i, a, b]
            for outside in ((a, lo), (hi, b)):
                if outside[0] < outside[1]:
                    remaining = self.slices[i, outside[0], outside[1]] = self._make(i, *outside)
                    remaining.load(state)
        self.slices[i, lo, hi] = update
        update.use_train_weights()
        return update

    def _check_mergeable(
        self, i: int, lo: int, hi: int, old: Sequence[tuple[int, int, int]], state: Sequence[StateSlice]
    ) -> None:
        whole: dict[tuple[str, str], Tensor] = {}
        keeps = {s.parameter for s in state if s.lo >= 0}
        for s in self._spans[i]:
            start, stop = s.intersect(lo, hi)
            updated = sum(max(0, min(stop, b) - max(start, a)) for _, a, b in old)
            assert s.name not in keeps or updated in (0, stop - start) or start >= stop, (
                f"{s.name}: elements with optimizer state and elements without would be updated as one slice"
            )
        for part in state:
            if part.lo == -1:
                first = whole.setdefault((part.parameter, part.key), part.values)
                assert torch.equal(first, part.values), (
                    f"{part.parameter}: slices with different {part.key} cannot be joined"
                )

    def state(self) -> list[StateSlice]:
        """Return the optimizer state that this worker holds."""
        state = [x for update in self.rows.values() for x in update.state()]
        if not self.slices:  # none since `load`
            tables = {s.parameter for s in state}
            return [*(s for s in self._saved if s.parameter not in tables), *state]
        state += [x for update in self.slices.values() for x in update.state()]
        lost = {
            (s.parameter, s.key.removesuffix(UNSTORABLE_SUFFIX)) for s in state if s.key.endswith(UNSTORABLE_SUFFIX)
        } - self._lost
        if lost:
            self._lost |= lost
            names = ", ".join(f"{key} of {parameter}" for parameter, key in sorted(lost))
            log.warning("checkpoints of this run cannot be resumed, because they cannot hold the optimizer's %s", names)
        return state

    def load(self, state: Sequence[StateSlice]) -> None:
        """Load optimizer state saved by `state`; each slice takes its part when it is first used."""
        self._saved = tuple(state)
        self.slices.clear()
        for update in self.rows.values():
            update.load(state)
        self.begin()

    def begin(self) -> None:
        """Switch to the training weights before the first step, if the optimizer has separate ones for evaluation."""
        if has_modes(self._optimizer):
            for i, piece in enumerate(self._pieces):
                self.get_slice(i, 0, piece.flat.numel())
