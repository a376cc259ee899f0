"""Splits the parameters into fragments, and averages one fragment's change in the background (streaming `diloco`).

Each flat buffer is divided between whole tensors into consecutive parts of about equal size, and fragment f consists of
part f of every buffer. A buffer with fewer tensors than fragments is missing from some. Fragments, and so results,
therefore depend on the parameter groups and on how the model is partitioned.

An exchange first gathers the workers' weights, where a worker that has stopped vetoes it, and then averages.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from manyhands.communication.background import BackgroundJob, BackgroundQueue
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import Shape
from manyhands.communication.compression.compressor import Compressor
from manyhands.parallel.interfaces import Replica
from manyhands.parallel.strategies.common.compressed import CompressedMean
from manyhands.parallel.strategies.common.step_sync import all_gather_weights


def split_shapes(shapes: Sequence[Shape], count: int) -> list[list[Shape]]:
    """Split tensors into ``count`` consecutive groups; each tensor goes where its middle element lies.

    >>> split_shapes([(4, 4), (4,), (2, 4), (2,)], 2)
    [[(4, 4)], [(4,), (2, 4), (2,)]]
    """
    sizes = [math.prod(shape) for shape in shapes]
    total = sum(sizes)
    groups: list[list[Shape]] = [[] for _ in range(count)]
    for shape, size, end in zip(shapes, sizes, itertools.accumulate(sizes), strict=True):
        if size:
            groups[count * (2 * end - size) // (2 * total)].append(shape)
    return groups


class FragmentPart(NamedTuple):
    """The elements of one flat buffer that belong to a fragment."""

    buffer: int
    elements: slice
    shapes: Sequence[Shape]


class Fragment:
    """The parameters that are synchronized together, with their compressor state and their exchange in flight."""

    def __init__(
        self, replica: Replica, queue: BackgroundQueue, compressor: Compressor | None, *, index: int, count: int
    ) -> None:
        self.parts: list[FragmentPart] = []
        for buffer, piece in enumerate(replica.pieces):
            groups = split_shapes(piece.shapes or ((piece.flat.numel(),),), count)
            sizes = [sum(map(math.prod, group)) for group in groups]
            if sizes[index]:
                self.parts.append(
                    FragmentPart(buffer, slice(sum(sizes[:index]), sum(sizes[: index + 1])), groups[index])
                )
        #: The worker's total samples (or what the loss counts) when the last exchange began.
        self.samples_sent = 0.0
        #: The exchange whose result is not applied yet: the mean change, or None after a veto.
        self.in_flight: BackgroundJob[list[Tensor] | None] | None = None
        #: The worker's own parameters when that exchange began, if its rule needs them.
        self.sent: list[Tensor] = []
        self._queue = queue
        pieces = [replace(replica.pieces[part.buffer], shapes=part.shapes) for part in self.parts]
        axes = [piece.replicated_over & {"data"} for piece in pieces]
        self._groups = [queue.comm.get_axis_group(along) for along in axes]
        self._compressed_mean = None
        if compressor is not None and queue.comm.size > 1:
            first_stream = index * len(replica.pieces)
            self._compressed_mean = CompressedMean(
                replica, queue.comm, compressor, axes, pieces=pieces, first_stream=first_stream
            )

    def select(self, vectors: Sequence[Tensor]) -> list[Tensor]:
        """Return views of this fragment's elements in ``vectors``, which has one vector for each flat buffer."""
        return [vectors[part.buffer][part.elements] for part in self.parts]

    def begin_exchange(self, changes: Sequence[Tensor], weight: float) -> None:
        """Start averaging ``changes``, which may be overwritten; an infinite ``weight`` is a veto. Collective."""
        vectors = [self._queue.move_for_job(change) for change in changes]
        self.in_flight = self._queue.submit(lambda: self._average_(vectors, weight))

    def _average_(self, vectors: list[Tensor], weight: float) -> list[Tensor] | None:
        weights = all_gather_weights(self._queue.comm, weight)
        if math.inf in weights:
            return None
        if self._compressed_mean is not None:
            self._compressed_mean.average_(vectors, weights)
        else:
            for work in [group.all_reduce(x, weight=weight) for x, group in zip(vectors, self._groups, strict=True)]:
                work.wait()
        return vectors

    def state_dict(self) -> dict[str, Any]:
        """Wait for the exchange in flight, and return its result and the rest of the state."""
        state: dict[str, Any] = {"samples_sent": self.samples_sent}
        if self.in_flight is not None and (mean := self.in_flight.wait()) is not None:
            state |= {"mean": mean, **({"sent": self.sent} if self.sent else {})}
        if self._compressed_mean is not None:
            state["compression"] = self._compressed_mean.state_dict()
        return state

    def discard_exchange(self) -> None:
        """Wait for the exchange in flight, if any, and forget its result."""
        if self.in_flight is not None:
            self.in_flight.collect()
            self.in_flight = None

    def load_state_dict(self, state: Mapping[str, Any], comm: Communicator, *, residuals: bool) -> None:
        """Restore a `state_dict`; the compressor's state only with ``residuals``."""
        self.discard_exchange()
        self.samples_sent = state["samples_sent"]
        if "mean" in state:
            self.in_flight = BackgroundJob(comm, [x.clone() for x in state["mean"]])
            self.sent = [x.clone() for x in state.get("sent", ())]
        if residuals and self._compressed_mean is not None:
            self._compressed_mean.load_state_dict(state["compression"])
