"""Keeps buffers that training itself reads and changes, such as codebooks and moving averages, equal on all workers.

    b ← Σ_p n_p b_p / Σ_p n_p        b_p after worker p's forward pass, n_p its samples; b is the same before each step

Guarantee: if b is linear in a mean over samples, as a moving average is, one worker on the combined batch would have
the same b, up to rounding. It is an approximation if b is a sum over samples (a share has fewer), a quotient (a
codebook) or written in places (a queue). With `gather` in the forward pass workers compute these identically, too.

Buffers that all workers have computed identically stay as they are, bit for bit: tables, masks, a power iteration. So
does a buffer whose shape differs between workers, such as a table that each makes as long as it needs. Integers (a
position in a queue) are taken from worker 0, since it always has samples.

Payload per rank and step: two numbers, plus one for each such buffer, counted as ``control``; where workers differ,
2(P−1)/P · n elements in float64, counted as ``state``. Models whose only buffers are those of normalizations have no
cost.
"""

import logging
from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import BufferRef, from_wire, to_wire
from manyhands.parallel.strategies.common.buffers import TensorDescription, describe_tensor, make_zeros
from manyhands.parallel.strategies.common.step_sync import all_gather_json, all_gather_rows

log = logging.getLogger(__name__)

#: ``x.data.add_()`` can be detected only by the values. They are compared in the first ``INITIAL_COMPARED_STEPS``
#: steps, then every ``COMPARISON_INTERVAL`` steps.
INITIAL_COMPARED_STEPS = 8
COMPARISON_INTERVAL = 64
#: A buffer that has had more shapes than this follows the batch, so it is a table.
MAX_SHAPE_CHANGES = 3


class RunningState:
    """Detects module buffers that the forward pass updates from local samples, and keeps them equal on all workers."""

    def __init__(self, buffers: Callable[[], Sequence[BufferRef]], group: Communicator) -> None:
        self._buffers, self._group = buffers, group
        self._kept_equal: dict[str, TensorDescription] = {}  # the buffers that are kept equal
        self._kept_apart: set[str] = set()  # the buffers that each worker keeps for itself
        self._shapes: Counter[str] = Counter()
        self._steps = 0
        self._warned = False
        self._before: dict[str, tuple[Tensor, int, Tensor | None]] = {}

    def begin(self) -> None:
        """Record the buffers' versions before a step, and in some steps their values."""
        compares_values = self._steps < INITIAL_COMPARED_STEPS or self._steps % COMPARISON_INTERVAL == 0
        self._steps += 1
        self._before = {
            name: (x, _version(x), x.detach().clone() if compares_values else None)
            for name, x in self._get_state_buffers().items()
            if name not in self._kept_equal and name not in self._kept_apart
        }

    def synchronize(self, samples: int) -> None:
        """Synchronize the buffers after a step in which this worker had ``samples`` samples. Collective."""
        present = self._get_state_buffers()
        changed = [name for name, x in present.items() if self._has_changed(name, x)]
        sums = self._gather_checksums(present, changed, samples)
        if sums[:, 0].any():
            self._classify_buffers(present, changed)
            sums = self._gather_checksums(present, [], samples)
        if not (different := self._find_differing(sums)):
            return
        float_names = [name for name in different if _is_real(self._kept_equal[name])]
        values = self._average_buffers(float_names, present, samples) if float_names else {}
        values |= {name: self._broadcast_buffer(name, present) for name in different if name not in float_names}
        for b in self._buffers():
            if b.name in values:
                b.put(values[b.name])
        if float_names and not self._warned and self._group.rank == 0:
            self._warn([name for name in self._find_differing(sums[sums[:, 1] != 0]) if name in float_names])

    def _get_state_buffers(self) -> dict[str, Tensor]:
        places = ((b.name, b.tensor) for b in self._buffers() if b.use == "state")
        return {name: x for name, x in places if x is not None and x.layout is torch.strided and not x.is_quantized}

    def _get_value_or_zeros(self, name: str, present: dict[str, Tensor]) -> Tensor:
        """Return this worker's value of a shared buffer; zeros if only others have it."""
        return (
            present[name] if name in present else make_zeros(self._kept_equal[name], next(iter(present.values()), None))
        )

    def _has_changed(self, name: str, x: Tensor) -> bool:
        if name in self._kept_apart:
            return False
        if name in self._kept_equal:
            return self._kept_equal[name] != describe_tensor(x)
        previous, version, value = self._before.get(name, (None, 0, None))
        return x is not previous or _version(x) != version or (value is not None and not torch.equal(value, x))

    def _gather_checksums(self, present: dict[str, Tensor], changed: Sequence[str], samples: int) -> Tensor:
        """Gather one row per worker: whether it has detected new buffers, its samples, and its buffers' checksums.

        The numbers' bits are returned as int64, in which NaN equals NaN.
        """
        sums = [_compute_checksum(present[name]) if name in present else 0.0 for name in self._kept_equal]
        row = torch.tensor([float(bool(changed)), float(samples), *sums], dtype=torch.float64).view(torch.int64)
        with self._group.count_as("control"):
            return all_gather_rows(row, self._group)

    def _find_differing(self, sums: Tensor) -> list[str]:
        """Return the buffers that differ between workers."""
        differs = (sums != sums[0]).any(0).tolist()[2:]
        return [name for name, d in zip(self._kept_equal, differs, strict=True) if d]

    def _classify_buffers(self, present: dict[str, Tensor], changed: Sequence[str]) -> None:
        """Decide with all workers which changed buffers are synchronized from now on and which stay
        local. Collective.
        """
        with self._group.count_as("control"):
            reports = all_gather_json([changed, {name: describe_tensor(x) for name, x in present.items()}], self._group)
        for name in sorted({name for reported, _ in reports for name in reported}):
            forms = [reported[name] for _, reported in reports if name in reported]
            self._shapes[name] += 1
            if any(form != forms[0] for form in forms) or self._shapes[name] > MAX_SHAPE_CHANGES:
                self._kept_equal.pop(name, None)
                self._kept_apart.add(name)
            else:
                self._kept_equal[name] = forms[0]

    def _average_buffers(self, names: Sequence[str], present: dict[str, Tensor], samples: int) -> dict[str, Tensor]:
        """Average buffers over the workers, weighted by samples, in float64 so equal values stay exact. Collective."""
        likes = [self._get_value_or_zeros(name, present) for name in names]
        parts = [to_wire(like) for like in likes]
        flat = torch.cat([*(part.double().view(-1) for part in parts), parts[0].new_ones(1, dtype=torch.float64)])
        flat = flat * samples if samples else torch.zeros_like(flat)
        with self._group.count_as("state"):
            self._group.all_reduce(flat).wait()
        values = torch.split(flat[:-1] / flat[-1], [part.numel() for part in parts])
        return {
            name: from_wire(value.view(part.shape).to(part.dtype), like)
            for name, like, part, value in zip(names, likes, parts, values, strict=True)
        }

    def _broadcast_buffer(self, name: str, present: dict[str, Tensor]) -> Tensor:
        """Broadcast worker 0's value of a buffer. Collective."""
        like = self._get_value_or_zeros(name, present)
        shared = to_wire(like)
        with self._group.count_as("state"):
            self._group.broadcast(shared).wait()
        return from_wire(shared, like)

    def _warn(self, names: Sequence[str]) -> None:
        if names:
            self._warned = True
            log.warning(
                "each worker's forward pass changes %s by its own samples, so they are averaged after every step. A "
                "buffer that is no average over samples (a queue, cluster centres) should be computed from "
                "mh.gather(…)",
                ", ".join(names),
            )


def create_running_state(
    buffers: Callable[[], Sequence[BufferRef]], group: Communicator, policy: str
) -> RunningState | None:
    """Return the `RunningState` for workers that step together; None if the model has no buffers that need it."""
    if policy != "auto" or group.size == 1 or not any(b.use == "state" for b in buffers()):
        return None
    return RunningState(buffers, group)


def _is_real(form: TensorDescription) -> bool:
    dtype: torch.dtype = getattr(torch, form[0])
    return dtype.is_floating_point or dtype.is_complex


def _version(x: Tensor) -> int:
    return -1 if x.is_inference() else tensor_version(x)


def _compute_checksum(x: Tensor) -> float:
    """Return a checksum of all elements. Rows have different weights, so that it detects a different order."""
    real = x.detach() if x.dtype in (torch.float32, torch.float64) else to_wire(x)
    if not real.numel():
        return 0.0
    rows = real.reshape(len(real) if real.dim() else 1, -1).sum(1, dtype=torch.float64)
    return float(rows @ torch.linspace(1, 2, len(rows), dtype=torch.float64, device=rows.device))
