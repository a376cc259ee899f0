"""Keeps the updates of a replica's flat buffers for the bounds that strategies ask for, which may change from step to
step.

When the bounds change, optimizer state moves with its elements into the new updates. State from a checkpoint is kept
until an update asks for its elements.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.interfaces import Piece, StateSlice
from manyhands.replica.sparse_tables import RowUpdate
from manyhands.replica.updates.cloned_update import ClonedUpdate, has_modes
from manyhands.replica.updates.fused_update import FusedUpdate, fused_rule_for
from manyhands.replica.updates.slice_update import SliceUpdate, Span
from manyhands.replica.updates.state_packing import LOST
from manyhands.replica.updates.vector_update import VectorUpdate, rule_for

log = logging.getLogger(__name__)


class Updates:
    """The updates of all flat buffers. Flat buffers and their spans may be added later."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, pieces: Sequence[Piece], spans: Sequence[Sequence[Span]]
    ) -> None:
        self._optimizer, self._pieces, self._spans = optimizer, pieces, spans
        self.slices: dict[tuple[int, int, int], SliceUpdate] = {}  # by flat buffer and bounds
        self.rows: dict[int, RowUpdate] = {}  # by sparse flat buffer
        self._found_inf: Tensor | None = None
        self._saved: Sequence[StateSlice] = ()
        self._lost: set[tuple[str, str]] = set()  # optimizer state that no checkpoint can hold and a warning has named

    def __call__(self, i: int, lo: int, hi: int) -> None:
        """Update elements ``[lo, hi)`` of flat buffer ``i``, or the rows of a sparse one that have a gradient."""
        update = self.rows.get(i) or self.of(i, lo, hi)
        update()

    def of(self, i: int, lo: int, hi: int) -> SliceUpdate:
        """Return the update of elements ``[lo, hi)`` of dense flat buffer ``i``, cached until the bounds change."""
        try:
            return self.slices[i, lo, hi]
        except KeyError:
            return self._carve(i, lo, hi)

    def rest(self) -> bool:
        """Switch to the weights for evaluation; return whether they differ from the trained ones."""
        return any([update.rest() for update in self.slices.values()])

    def wake(self) -> None:
        """Switch back to the weights that are trained."""
        for update in self.slices.values():
            update.wake()

    def look_again(self, i: int) -> None:
        """Handle a change in the set of parameters that are in use in flat buffer ``i``."""
        for (piece, _, _), update in self.slices.items():
            if piece == i:
                update.look_again()

    def fuse(self, found_inf: Tensor) -> bool:
        """Switch to fused kernels, which ``found_inf`` can stop, before the first update; return whether all updates
        do.
        """
        self._found_inf = found_inf
        return not self.slices and all(fused_rule_for(self._optimizer, piece) for piece in self._pieces)

    def _make(self, i: int, lo: int, hi: int) -> SliceUpdate:
        piece, spans = self._pieces[i], self._spans[i]
        if self._found_inf is not None and (rule := fused_rule_for(self._optimizer, piece)):
            return FusedUpdate(self._optimizer, rule, piece, spans, lo, hi, self._found_inf)
        rule = rule_for(self._optimizer, piece)
        if rule is None:
            return ClonedUpdate(self._optimizer, piece, spans, lo, hi)
        return VectorUpdate(self._optimizer, rule, piece, spans, lo, hi)

    def _carve(self, i: int, lo: int, hi: int) -> SliceUpdate:
        """Create the update for new bounds, with the state of existing updates that overlap.

        What lies outside the new bounds stays in updates of its own. Raises if a parameter's elements have had
        different numbers of updates, so that their state cannot be joined; no strategy does so on purpose.
        """
        update = self._make(i, lo, hi)
        update.load(self._saved)
        overlapping = {at: u for at, u in self.slices.items() if at[0] == i and at[1] < hi and lo < at[2]}
        states = {at: u.state() for at, u in overlapping.items()}
        self._check_joins(i, lo, hi, list(overlapping), [s for state in states.values() for s in state])
        for (_, a, b), state in states.items():
            update.load(state)
            del self.slices[i, a, b]
            for outside in ((a, lo), (hi, b)):
                if outside[0] < outside[1]:
                    remaining = self.slices[i, outside[0], outside[1]] = self._make(i, *outside)
                    remaining.load(state)
        self.slices[i, lo, hi] = update
        update.wake()
        return update

    def _check_joins(
        self, i: int, lo: int, hi: int, old: Sequence[tuple[int, int, int]], state: Sequence[StateSlice]
    ) -> None:
        whole: dict[tuple[str, str], Tensor] = {}
        keeps = {s.parameter for s in state if s.lo >= 0}
        for s in self._spans[i]:
            start, stop = s.within(lo, hi)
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
        lost = {(s.parameter, s.key.removesuffix(LOST)) for s in state if s.key.endswith(LOST)} - self._lost
        if lost:
            self._lost |= lost
            names = ", ".join(f"{key} of {parameter}" for parameter, key in sorted(lost))
            log.warning("checkpoints of this run cannot be resumed, because they cannot hold the optimizer's %s", names)
        return state

    def load(self, state: Sequence[StateSlice]) -> None:
        """Load a `state`; each slice takes its part of it when it is first used."""
        self._saved = tuple(state)
        self.slices.clear()
        for update in self.rows.values():
            update.load(state)
        self.begin()

    def begin(self) -> None:
        """Switch to the weights that are trained before the first gradient, if the optimizer has two sets."""
        if has_modes(self._optimizer):
            for i, piece in enumerate(self._pieces):
                self.of(i, 0, piece.flat.numel())
