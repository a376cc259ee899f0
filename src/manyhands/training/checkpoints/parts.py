"""Let each rank write its own parts of tensors into common files, so that none holds a whole model or optimizer state.

The files are those that one process would write. Rank 0 gets a meta tensor in place of each whole tensor, and
writes the files with holes for them; all ranks then fill the holes. A rank on another host sends its parts to rank 0,
one at a time, since it may not see the files, and network file systems can lose writes of several hosts to one page.
If rank 0 cannot write, another rank takes its place (`PartWriter.delegate`).

Unlike a file for each rank, common files can be opened by every safetensors reader and on every mesh.
"""

import contextlib
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor

from manyhands._internal.host.identity import get_host_name
from manyhands._internal.state_tree import decode, encode
from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Block, StateSlice
from manyhands.parallel.interfaces.block import FLAT
from manyhands.training.checkpoints.byte_stream import stream_values
from manyhands.training.checkpoints.tensor_file import Holes, view_as_bytes
from manyhands.training.checkpoints.whole_model import decode_block, encode_block
from manyhands.training.json_collectives import broadcast_value, gather

#: Tensors by name, by the file that stores them.
TensorFiles = dict[str, dict[str, Tensor]]


@dataclass(frozen=True)
class TensorPart:
    """Consecutive elements of a rank's shard of a tensor, from the ``lo``-th on; without a ``block``, of all of it.

    ``is_flat``: the whole tensor is stored as a vector in memory order, as optimizer state is.
    """

    values: Tensor
    block: Block | None = None
    lo: int = 0
    is_flat: bool = False

    @property
    def whole_shape(self) -> tuple[int, ...]:
        """The shape of the stored tensor; of a vector without a block, up to the end of this part."""
        if self.block is None:
            return (self.lo + self.values.numel(),) if self.is_flat else tuple(self.values.shape)
        return (math.prod(self.block.shape),) if self.is_flat else self.block.shape

    def encode_position(self) -> list[Any]:
        """Return all fields but ``values`` as plain values."""
        return [None if self.block is None else encode_block(self.block), self.lo, self.is_flat]

    def write(self, file: BinaryIO, offset_B: int) -> None:
        """Write the elements that this rank owns into the whole tensor, which begins at ``offset_B`` of ``file``."""
        values, runs = self._find_runs()
        data, size_B, done = view_as_bytes(values), values.element_size(), 0
        for start, count in runs:
            file.seek(offset_B + start * size_B)
            file.write(data[done * size_B : (done + count) * size_B])
            done += count

    def _find_runs(self) -> tuple[Tensor, list[tuple[int, int]]]:
        """Return the owned elements, and the runs ``(start, count)`` of the stored tensor that they fill in turn."""
        block, lo, values = self.block, self.lo, self.values.detach().cpu().reshape(-1)
        if block is None:
            return values, [(lo, len(values))]
        values = values[: max(block.owned_numel - lo, 0)]
        if not len(values):
            return values, []
        ranges = dict(block.ranges)
        if block.order and self.is_flat != (FLAT in ranges):  # the shard and the file order the elements differently
            stored = torch.arange(math.prod(block.shape))
            places = block.take_flat(stored) if self.is_flat else block.take(stored.view(block.shape)).view(-1)
            places, order = places[lo : lo + len(values)].sort()
            values, starts, counts = values[order], places, torch.ones_like(places)
        else:
            starts, counts = _list_runs(block)
            ends = counts.cumsum(0)
            skipped = (lo - (ends - counts)).clamp(min=0)
            starts, counts = starts + skipped, counts - skipped - (ends - lo - len(values)).clamp(min=0)
            starts, counts = starts[counts > 0], counts[counts > 0]
        is_first = torch.cat([torch.tensor([True]), starts[1:] != (starts + counts)[:-1]])
        joined = counts.new_zeros(int(is_first.sum())).index_add_(0, is_first.cumsum(0) - 1, counts)
        return values, list(zip(starts[is_first].tolist(), joined.tolist(), strict=True))


def _list_runs(block: Block) -> tuple[Tensor, Tensor]:
    """Return the starts and lengths of the runs of consecutive elements that ``block`` owns, in its order."""
    ranges, shape = dict(block.ranges), block.shape
    if FLAT in ranges or not ranges:
        shape = (math.prod(shape),)
        ranges = {0: ranges.get(FLAT, ((0, shape[0]),))}
    last, rows = max(ranges), torch.zeros(1, dtype=torch.int64)
    for dim in range(last):
        indices = torch.cat([torch.arange(lo, hi) for lo, hi in ranges.get(dim, ((0, shape[dim]),))])
        rows = (rows[:, None] * shape[dim] + indices).view(-1)
    (lo, hi), inner = torch.tensor(ranges[last]).T, math.prod(shape[last + 1 :])
    return ((rows[:, None] * shape[last] + lo) * inner).view(-1), ((hi - lo) * inner).repeat(len(rows))


class PartWriter:
    """Collects the ranks' parts of tensors, and writes them. No values are copied before `fill`.

    The ``add_…`` methods are collective, and return placeholders on rank 0. Rank 0 then passes `fill` to the function
    that writes the files, and all ranks call `finish`. Of equal parts, the lowest rank's is written.
    """

    def __init__(self, comm: Communicator, root: int = 0) -> None:
        self._comm = comm
        self._root = root  # the rank that calls `fill`
        self._parts: list[TensorPart] = []
        self._writers: list[tuple[int, int, Tensor]] = []  # on rank 0: a rank, its part's index, the placeholder
        self._is_done = False

    def add_state_dict(
        self, local: Mapping[str, Tensor], blocks: Mapping[str, Block], stored_names: Mapping[str, str]
    ) -> dict[str, Tensor] | None:
        """Add a rank's ``state_dict``. ``stored_names``: as in `RunSetup`."""
        parts = [(stored_names[k], TensorPart(x, blocks.get(k))) for k, x in local.items() if k in stored_names]
        whole = self._add(parts)
        return None if self._comm.rank else {name: whole[first] for name, first in stored_names.items()}

    def add_optimizer_state(self, slices: Sequence[StateSlice], blocks: Mapping[str, Block]) -> list[list[Any]]:
        """Add elementwise optimizer state; return it in the form of `run_state.assemble_slices`."""
        parts = [((s.parameter, s.key), TensorPart(s.values, blocks.get(s.parameter), s.lo, True)) for s in slices]
        return [[*key, whole] for key, whole in self._add(parts).items()]

    def add_rank_state(self, state: Any) -> list[Any] | None:
        """Add nested state that only this rank has; return that of all ranks, as `gather` does."""
        structure, tensors = encode(state)
        whole = self._add([((self._comm.rank, key), TensorPart(x)) for key, x in tensors.items()])
        structures = gather(self._comm, structure)
        if structures is None:
            return None
        return [decode(s, {k: x for (r, k), x in whole.items() if r == rank}) for rank, s in enumerate(structures)]

    def _add(self, parts: Sequence[tuple[Any, TensorPart]]) -> dict[Any, Tensor]:
        """Add parts, each with a key for its whole tensor; return the placeholders by key."""
        described = [
            [key, len(self._parts) + i, p.whole_shape, str(p.values.dtype), [p.encode_position(), p.values.numel()]]
            for i, (key, p) in enumerate(parts)
        ]
        self._parts += [part for _, part in parts]
        whole: dict[Any, Tensor] = {}
        writers: dict[tuple[Any, str], tuple[int, int]] = {}
        for rank, entries in enumerate(gather(self._comm, described) or ()):
            for key, index, shape, dtype, (position, numel) in entries:
                is_flat = position[-1]
                writers.setdefault((key, f"{position}{numel if is_flat else ''}"), (rank, index))
                if key not in whole or (is_flat and shape > whole[key].shape):
                    whole[key] = _make_placeholder(shape, dtype)
        self._writers += [(rank, index, whole[key]) for (key, _), (rank, index) in writers.items()]
        return whole

    def delegate(self, files: TensorFiles, root: int) -> tuple[PartWriter, TensorFiles]:
        """Return a writer of rank 0's ``files`` whose `fill` is called on rank ``root``, and their placeholders.

        The tensors that rank 0 holds become parts, too. Collective.
        """
        writer = PartWriter(self._comm, root)
        writer._parts = list(self._parts)
        owners: dict[int, list[tuple[int, int]]] = {}
        for rank, index, placeholder in self._writers:
            owners.setdefault(id(placeholder), []).append((rank, index))
        described: dict[str, list[Any]] = {file: [] for file in files}
        for file, tensors in files.items():
            for name, x in tensors.items():
                if not x.is_meta:
                    owners[id(x)] = [(0, len(writer._parts))]
                    writer._parts.append(TensorPart(x))
                described[file].append([name, tuple(x.shape), str(x.dtype), owners[id(x)]])
        placeholders: dict[str, dict[str, Tensor]] = {}
        for file, entries in broadcast_value(self._comm, described).items():
            placeholders[file] = {name: _make_placeholder(shape, dtype) for name, shape, dtype, _ in entries}
            writer._writers += [
                (rank, part, placeholders[file][name]) for name, *_, its in entries for rank, part in its
            ]
        return writer, placeholders

    def fill(self, holes: Holes) -> None:
        """Have all ranks write their parts into the ``holes``; on the root only. Raises OSError if any fails."""
        jobs: list[list[Any]] = [[] for _ in range(self._comm.size)]
        for rank, index, placeholder in self._writers:
            path, offset_B = holes[id(placeholder)]
            jobs[rank].append([index, str(path.absolute()), offset_B])
        if error := self._write([get_host_name(), jobs]):
            raise OSError(error)

    def finish(self) -> None:
        """Write this rank's parts when the root calls `fill`; return at once if it does not. Collective."""
        if not self._is_done:
            self._write(None)

    def _write(self, request: list[Any] | None) -> str:
        """Carry out the root's ``request``; return the first error on the root. Collective."""
        comm, self._is_done = self._comm, True
        if (request := broadcast_value(comm, request, first=self._root)) is None:
            return ""
        host, jobs = request
        own = [(self._parts[index], *place) for index, *place in jobs[comm.rank]]
        sees_files = host == get_host_name() and all(os.access(path, os.W_OK) for _, path, _ in own)
        error = _write_parts(own) if sees_files or comm.rank == self._root else None
        errors = broadcast_value(comm, gather(comm, error))
        for rank in [rank for rank, error in enumerate(errors) if error is None and jobs[rank]]:
            sent = ([part.values, *part.encode_position(), place] for part, *place in own)
            for values, block, lo, is_flat, place in stream_values(comm, sent, source=rank, target=self._root):
                errors.append(_write_parts([(TensorPart(values, block and decode_block(block), lo, is_flat), *place)]))
        return next(filter(None, errors), "")


def _make_placeholder(shape: Sequence[int], dtype: str) -> Tensor:
    return torch.empty(shape, dtype=getattr(torch, dtype.removeprefix("torch.")), device="meta")


def _write_parts(jobs: Iterable[tuple[Any, ...]]) -> str:
    """Write ``(part, path, offset)`` triples; return the reason if that fails."""
    try:
        with contextlib.ExitStack() as stack:
            files: dict[str, BinaryIO] = {}
            for part, path, offset_B in jobs:
                if path not in files:
                    files[path] = stack.enter_context(Path(path).open("r+b"))
                part.write(files[path], offset_B)
    except OSError as e:
        return e.strerror or str(e)
    return ""
