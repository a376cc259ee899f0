"""Compressors that make one payload per worker, and the three routes by which payloads are exchanged.

The route with the fewest bytes is taken (c: bytes of a payload, n: of the dense vector):

    gather    every worker gets every payload                           (P−1) · c
    scatter   each slice goes to its owner, who sums, encodes again     2(P−1)/P · c      `OneShot.scatters`
              (with its own residual) and sends the result to all
    dense     the decoded vector is all-reduced: the payload is longer  2(P−1)/P · n

If a payload's length depends on the values, the workers first gather their lengths (8 bytes per worker,
counted as ``control``) and then all make the same choice. So no one-shot compressor ever sends more than a dense
exchange. With 4 bytes per entry, the dense route starts to win at k/n = 2/P entries.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.communication.communicator import Communicator, start_gather
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import (
    ZERO_COST,
    CollectiveCall,
    Compressor,
    ExchangeCost,
    SubtractSent,
    compute_all_reduce_cost,
)
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.errors import DamagedPayload

#: If fewer than one element in ``MIN_SPARSITY_FACTOR`` is non-zero, only these are processed: each costs one or two
#: cache misses.
MIN_SPARSITY_FACTOR = 64


class SparseEntries(NamedTuple):
    """Some elements of a vector whose others are zero: their positions, ascending, and their values."""

    indices: NDArray[Any]
    values: NDArray[Any]


class OneShot(Compressor):
    """Base class of compressors in which each worker encodes its gradient independently into one byte payload."""

    #: Slices can be encoded separately, and their mean again, in payloads of known length.
    scatters: ClassVar[bool] = False

    @abstractmethod
    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        """Encode ``x`` as a payload of bytes."""

    @abstractmethod
    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        """Add the decoded ``payload`` to ``out``, or subtract it if ``sign`` is −1.

        Raises `DamagedPayload` for a payload that does not fit, before anything is written out of bounds.
        """

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries | None:
        """Decode a sparse payload into indices and values, or return None if it is dense; may
        raise `DamagedPayload`.
        """
        return None

    def trim(self, state: CompressorState) -> None:
        """Adjust the error-feedback residual after a payload has been sent; does nothing by default."""

    def decode(self, payload: Tensor, state: CompressorState) -> Tensor:
        """Decode ``payload`` into a dense vector."""
        out = torch.zeros(state.layout.numel, dtype=state.layout.dtype)
        self.add_(out, payload, state)
        return out

    def _scales_and_codes(
        self, payload: Tensor, layout: VectorLayout, count: int, most: float = 1.0
    ) -> tuple[NDArray[Any], NDArray[np.uint8]]:
        """Validate a fixed-length payload, and split it into its ``count`` leading scale factors and its quantized
        values. Each scale must stay finite when multiplied by ``most``.
        """
        check_length(payload, self.payload_B(layout), self.name)
        coded = payload.numpy()
        head_B = count * layout.itemsize
        scales = coded[:head_B].view(layout.scalar)
        check_finite(scales, self.name, most)
        return scales, coded[head_B:]

    def start(self, layout: VectorLayout, rank: int = 0, size: int = 1, index: int = 0) -> CompressorState:
        """Create a worker's initial compression state, with a sub-state per slice if slices are encoded separately."""
        state = super().start(layout, rank, size, index)
        if self.cost(layout, size).route == "scatter":
            bounds = compute_slice_bounds(layout.numel, size)
            for p, (lo, hi) in enumerate([*bounds, bounds[rank]]):
                part = CompressorState(layout.part(lo, hi), rank, size, index * (size + 1) + p)
                self.prepare(part)
                if p < size:  # these residuals are parts of the whole vector's
                    part.tensors.pop("residual", None)
                state.parts.append(part)
        return state

    def cost(self, layout: VectorLayout, size: int) -> ExchangeCost:
        """Return the bytes and messages per rank of the cheapest way to exchange payloads (gather, scatter or dense
        all-reduce): the fewest bytes, then the fewest messages.
        """
        if size == 1 or not layout.numel:
            return ZERO_COST
        payload_B = self.payload_B(layout)
        routes = [ExchangeCost((size - 1) * payload_B, size - 1, "gather")]
        if self.scatters and compute_slice_bounds(layout.numel, size)[-1][0] < layout.numel:  # no slice is empty
            slice_B = self._slice_B(layout, size)
            routes.append(ExchangeCost(2 * (size - 1) * slice_B, 2 * (size - 1), "scatter"))
        routes.append(compute_all_reduce_cost("dense", size, layout.numel * layout.itemsize))
        best = min(routes, key=lambda cost: cost[:2])
        # The lengths decide the route during the step, so the number of messages is an upper bound, too.
        return best._replace(messages=2 * (size - 1)) if self.variable else best

    def rounds(self, layout: VectorLayout, size: int, payload_B: int) -> list[CollectiveCall]:
        """List the collectives, with their sizes in bytes, of the cheapest way to exchange the payloads."""
        if size == 1 or not layout.numel:
            return []
        if self.cost(layout, size).route == "scatter":
            both_B = size * self._slice_B(layout, size)
            return [("all_to_all", both_B), ("all_gather", both_B)]
        gathered_B = size * payload_B
        dense_B = layout.numel * layout.itemsize
        if compute_reference_bytes("all_gather", gathered_B, size) <= compute_reference_bytes(
            "all_reduce", dense_B, size
        ):
            return [("all_gather", gathered_B)]
        return [("all_reduce", dense_B)]

    def _slice_B(self, layout: VectorLayout, size: int) -> int:
        """Return the largest payload size among the vector's per-rank slices; all slice messages are padded to it."""
        return max(self.payload_B(layout.part(lo, hi)) for lo, hi in compute_slice_bounds(layout.numel, size))

    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        """Write the mean of all ranks' compressed ``x`` to ``out`` by the collectives that send the fewest bytes, and
        return a function that subtracts the sent part from a residual.
        """
        layout = state.layout
        size = comm.size
        if not layout.numel:
            return lambda _: None
        route = self.cost(layout, size).route
        if route == "scatter":
            return self._scatter(x, out, comm, state)
        payload = self.encode(x, state)
        lengths = [payload.numel()] * size
        if self.variable:
            lengths = _gather_lengths(payload.numel(), comm)
            dense_B = compute_reference_bytes("all_reduce", layout.numel * layout.itemsize, size)
            route = "gather" if compute_reference_bytes("all_gather", sum(lengths), size) <= dense_B else "dense"
        if route == "dense":
            out.copy_(self.decode(payload, state))
            comm.all_reduce(out).wait()
            out.mul_(1 / size)
        else:
            self._set_mean(out, gather_payloads(payload, lengths, comm, meanwhile=out.zero_), state)
        return lambda residual: self.add_(residual, payload, state, -1)

    def _set_mean(self, out: Tensor, payloads: Sequence[Tensor], state: CompressorState) -> None:
        """Write the mean of the decoded payloads into the zeroed ``out``, touching only non-zero entries if they are
        few.
        """
        entries = [self.entries(part, state) for part in payloads]
        sparse = [part for part in entries if part is not None]
        if len(sparse) < len(entries) or sum(part.indices.size for part in sparse) * MIN_SPARSITY_FACTOR > out.numel():
            for payload, part in zip(payloads, entries, strict=True):
                if part is None:
                    self.add_(out, payload, state)
                else:
                    out.numpy()[part.indices] += part.values
            out.mul_(1 / len(payloads))
            return
        all_indices = np.sort(np.concatenate([part.indices for part in sparse]).astype(np.int64))
        where = all_indices[np.diff(all_indices, prepend=-1) > 0]
        values = np.zeros(where.size, state.layout.scalar)
        for part in sparse:
            values[np.searchsorted(where, part.indices)] += part.values
        values *= 1 / len(payloads)
        out.numpy()[where] = values
        state.touched = torch.from_numpy(where)

    def _scatter(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        layout = state.layout
        size = comm.size
        bounds = compute_slice_bounds(layout.numel, size)
        slice_B = self._slice_B(layout, size)
        *parts, own = state.parts
        payloads = [self.encode(x[lo:hi], part) for (lo, hi), part in zip(bounds, parts, strict=True)]
        outgoing = torch.zeros(size, slice_B, dtype=torch.uint8)
        for row, payload in zip(outgoing, payloads, strict=True):
            row[: payload.numel()] = payload
        incoming = comm.all_to_all(outgoing.view(-1)).view(size, slice_B)
        mean = torch.zeros(own.layout.numel, dtype=layout.dtype)
        for row in incoming:
            self.add_(mean, row[: self.payload_B(own.layout)], own)
        mean.mul_(1 / size)
        if self.feedback:
            mean = own.tensors["residual"].add_(mean)
        summary = self.encode(mean, own)
        if self.feedback:
            self.add_(mean, summary, own, -1)
        summaries = torch.zeros(size, slice_B, dtype=torch.uint8)
        summaries[comm.rank, : summary.numel()] = summary
        start_gather(summaries, comm).wait()
        out.zero_()
        for (lo, hi), part, row in zip(bounds, parts, summaries, strict=True):
            self.add_(out[lo:hi], row[: self.payload_B(part.layout)], part)

        def subtract(residual: Tensor) -> None:
            for (lo, hi), part, payload in zip(bounds, parts, payloads, strict=True):
                self.add_(residual[lo:hi], payload, part, -1)

        return subtract


def gather_payloads(
    payload: Tensor, lengths: Sequence[int], comm: Communicator, *, meanwhile: Callable[[], object] | None = None
) -> list[Tensor]:
    """Gather every rank's payload in rank order, calling ``meanwhile`` during the transfer. Collective."""
    ends = np.cumsum(lengths).tolist()
    bounds = [(end - length, end) for end, length in zip(ends, lengths, strict=True)]
    all_payloads = torch.empty(ends[-1], dtype=torch.uint8)
    all_payloads[slice(*bounds[comm.rank])] = payload
    work = comm.all_gather(all_payloads, bounds)
    if meanwhile is not None:
        meanwhile()
    work.wait()
    return [all_payloads[lo:hi] for lo, hi in bounds]


def _gather_lengths(length: int, comm: Communicator) -> list[int]:
    lengths = torch.zeros(comm.size, dtype=torch.int64)
    lengths[comm.rank] = length
    with comm.count_as("control"):
        start_gather(lengths, comm).wait()
    result: list[int] = lengths.tolist()
    if min(result) < 0:
        raise DamagedPayload(f"a rank announced a payload of {min(result)} bytes")
    return result


def check_length(payload: Tensor | NDArray[np.uint8], wanted: int, name: str) -> None:
    """Raise `DamagedPayload` unless the payload has ``wanted`` bytes."""
    if payload.nbytes != wanted:
        raise DamagedPayload(f"{name}: the payload has {payload.nbytes} bytes; this vector needs {wanted}")


def check_finite(numbers: NDArray[Any], name: str, most: float = 1.0) -> None:
    """Raise `DamagedPayload` if a value is not finite, or would overflow when multiplied by ``most``."""
    largest = np.abs(numbers).max(initial=0)
    if not largest <= np.finfo(numbers.dtype).max / most:
        raise DamagedPayload(f"{name}: the payload has a value of {largest}, which is too large or not a number")
