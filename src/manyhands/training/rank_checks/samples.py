"""Find out whether ranks have different data, from checksums of a few samples.

Tensors in memory are read directly. Any other map-style data set is read in a child process, with the global generators
seeded equally on all ranks. A field of a sample that differs is read again several times, and counts only if it is
constant on each rank: otherwise it is augmented from a generator of the data set's own. The checksum of a number
reveals it, so those of single samples are sent only for a field whose hash over all samples differs.

Not compared: streams, which reading may consume; paths; and what fails to load in the child or takes too long.
"""

import contextlib
import dataclasses
import functools
import gc
import hashlib
import json
import math
import os
import select
import signal
import stat
import sys
import time
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence, Sized
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import IterableDataset, Subset, TensorDataset

from manyhands._internal.tensor_trees import list_tensors
from manyhands.communication.communicator import Communicator
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.tasks.data.dataset import Arrays, CollatedDataset
from manyhands.tasks.data.loaders.random_state import seed_python_and_numpy
from manyhands.tasks.data.stream import SampleStream

#: Samples that are compared. If 5 % of all samples differ, these include one with a probability of 96 %.
NUM_SAMPLES = 64
#: Limits of a checksum: elements of a tensor, and fields of a sample.
MAX_ELEMENTS = 2**18
MAX_FIELDS = 32
#: Reads that confirm a difference. A random field repeats different values on two ranks with a probability of 4^-16.
NUM_REREADS = 16
#: A slow data set is compared on the samples that it loads in this time.
SAMPLING_S = 1.0
#: The deadline of a child process.
MAX_READ_S = 20.0
#: Relative to a tensor's norm. Processors round differently, by about 1e-7 for each operation in float32.
TOLERANCE = 1e-5
#: In place of a sample's index: the checksums cover many rows of tensors in memory.
_STORED = "stored"
_DESCRIPTORS = "/proc/self/fd"


class Checksum(NamedTuple):
    """One field of a sample. ``text`` is compared exactly, a floating-point ``projection`` up to ``tolerance``."""

    text: str
    projection: float = 0.0
    tolerance: float = 0.0

    def __str__(self) -> str:
        return f"{self.text} with checksum {self.projection:.7g}" if self.tolerance else self.text


#: Checksums by the index of a sample, then by field.
Checksums = dict[str, dict[str, Checksum]]


class _Mismatch(NamedTuple):
    """A field of a sample in which ``rank`` differs from rank 0."""

    sample: str
    field: str
    rank: int


def find_data_difference(dataset: Any, comm: Communicator) -> str | None:
    """Describe a difference between the ranks' data sets, the same one on all ranks, or return None. Collective."""
    if isinstance(dataset, CollatedDataset):
        dataset = dataset.items
    timeout_s = min(MAX_READ_S, comm.timeout_s / 2)
    own = _omit_equal_fields(_compute_checksums(dataset, timeout_s), comm)
    ranks = [{index: _parse(fields) for index, fields in table.items()} for table in all_gather_json(own, comm)]
    for mismatch in _find_mismatches(ranks):
        index, field, rank = mismatch
        is_constant = comm.rank not in (0, rank) or _is_constant(dataset, mismatch, own[index][field], timeout_s)
        if all(all_gather_json(is_constant, comm)):
            where = field if index == _STORED else f"dataset[{index}]{field}"
            return f"{where}: {ranks[0][index][field]} on rank 0, {ranks[rank][index][field]} on rank {rank}"
    return None


def is_path(value: Any) -> bool:
    """Return whether ``value`` names files or folders, which may rightly differ between hosts."""
    if isinstance(value, list | tuple):
        return any(map(is_path, value))
    if not isinstance(value, str):
        return isinstance(value, os.PathLike)
    return (os.sep in value and " " not in value) or os.path.exists(value)


def _omit_equal_fields(own: Checksums, comm: Communicator) -> Checksums:
    """Keep the samples that the other ranks have read too, and of their fields those that differ. Collective."""
    read = [indices for indices in all_gather_json(list(own), comm) if indices]
    own = {index: fields for index, fields in own.items() if all(index in indices for indices in read)}
    columns = {field: [x.get(field) for x in own.values()] for fields in own.values() for field in fields}
    hashes = {field: hashlib.sha256(repr(column).encode()).hexdigest() for field, column in columns.items()}
    differing = {
        field for other in all_gather_json(hashes, comm) for field, x in other.items() if hashes.get(field) != x
    }
    return {index: {field: x for field, x in fields.items() if field in differing} for index, fields in own.items()}


def _parse(fields: Mapping[str, Sequence[Any]]) -> dict[str, Checksum]:
    return {field: Checksum(*values) for field, values in fields.items()}


def _find_mismatches(ranks: Sequence[Checksums]) -> list[_Mismatch]:
    """Return the first mismatch of each field, among the samples and fields that both ranks have read."""
    tolerances: dict[str, float] = {}  # the largest of each field, since a value near zero has no scale of its own
    for fields in ranks[0].values():
        for field, checksum in fields.items():
            tolerances[field] = max(tolerances.get(field, 0.0), checksum.tolerance)
    mismatches: dict[str, _Mismatch] = {}
    for rank, table in enumerate(ranks):
        for index, fields in table.items():
            for field, other in fields.items():
                first = ranks[0].get(index, {}).get(field, other)
                if first.text != other.text or abs(first.projection - other.projection) > tolerances.get(field, 0.0):
                    mismatches.setdefault(field, _Mismatch(index, field, rank))
    return list(mismatches.values())


def _is_constant(dataset: Any, mismatch: _Mismatch, expected: Checksum, timeout_s: float) -> bool:
    """Return whether rereading the mismatched field of a sample gives the ``expected`` checksum every time."""
    if mismatch.sample == _STORED:
        return True
    reads = collect_in_child(_read_samples(dataset, [int(mismatch.sample)] * NUM_REREADS, timeout_s), timeout_s)
    return [_parse(fields).get(mismatch.field) for fields in reads] == [expected] * NUM_REREADS


def _compute_checksums(dataset: Any, timeout_s: float) -> Checksums:
    is_map_style = isinstance(dataset, Sized) and hasattr(dataset, "__getitem__")
    if not is_map_style or isinstance(dataset, IterableDataset | SampleStream):
        return {}
    if stored := _checksum_stored_tensors(dataset):
        return {_STORED: stored}
    reads = collect_in_child(_read_chosen_samples(dataset), timeout_s)
    return {str(index): _parse(fields) for index, fields in reads}


def choose_indices(length: int, count: int) -> np.ndarray:
    """Return up to ``count`` indices, the same on all hosts. Even spacing could fall in step with periodic labels."""
    if length <= count:
        return np.arange(length)
    return np.concatenate([[0, length - 1], np.random.RandomState(0).randint(length, size=count - 2)])


def _checksum_stored_tensors(dataset: Any) -> dict[str, Checksum]:
    """Return a checksum for each tensor of a data set backed by in-memory tensors; otherwise an empty dict."""
    inner = dataset.dataset if type(dataset) is Subset else dataset
    columns: Sequence[Any]
    if isinstance(inner, Arrays):
        columns = [x for name in inner._stored for x in list_tensors(getattr(inner, name)) if x.dim()]
    else:
        columns = inner.tensors if type(inner) is TensorDataset else [inner]
    if not all(type(x) is Tensor and x.layout is torch.strided and not x.is_nested for x in columns):
        return {}
    checksums = {}
    for number, column in enumerate(columns):
        rows = choose_indices(len(dataset), max(NUM_SAMPLES, MAX_ELEMENTS // max(math.prod(column.shape[1:]), 1)))
        if inner is not dataset:
            rows = np.asarray(dataset.indices, dtype=np.int64)[rows]
        checksums[f"tensor {number} of the data set"] = checksum_tensor(column.detach()[torch.from_numpy(rows)])
    return checksums


def _read_chosen_samples(dataset: Any) -> Iterator[tuple[int, dict[str, Checksum]]]:
    indices = choose_indices(len(dataset), NUM_SAMPLES).tolist()
    yield from zip(indices, _read_samples(dataset, indices, SAMPLING_S), strict=False)


def _read_samples(dataset: Any, indices: Sequence[int], budget_s: float) -> Iterator[dict[str, Checksum]]:
    """Yield the checksums of each sample until the time is up. Reseeds the global generators, so it runs in a child."""
    deadline = time.monotonic() + budget_s
    for index in indices:
        torch.default_generator.manual_seed(index)
        seed_python_and_numpy(index)
        yield dict(islice(_checksum_fields(dataset[index], ""), MAX_FIELDS))
        if time.monotonic() > deadline:
            return


def _checksum_fields(value: Any, field: str) -> Iterator[tuple[str, Checksum]]:
    """Yield the checksum of each tensor, array, number and text in a sample, with the expression that selects it."""
    if isinstance(value, Tensor):
        if value.layout is torch.strided:
            yield field, checksum_tensor(value.detach())
    elif isinstance(value, str | bytes):
        if not is_path(value):
            data = value.encode(errors="replace") if isinstance(value, str) else value
            yield field, Checksum(f"text with checksum {zlib.crc32(data):08x}")
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _checksum_fields(item, f"{field}[{key!r}]")
    elif isinstance(value, list | tuple) and not (value and all(type(item) is int for item in value[:MAX_FIELDS])):
        for position, item in enumerate(value):
            yield from _checksum_fields(item, f"{field}[{position}]")
    elif dataclasses.is_dataclass(value):
        for member in dataclasses.fields(value):
            yield from _checksum_fields(getattr(value, member.name), f"{field}.{member.name}")
    elif isinstance(value, int | float | list | tuple) or hasattr(value, "__array_interface__"):  # images have it, too
        array = np.array(value)
        if array.dtype.kind in "biufc":
            yield field, checksum_tensor(torch.from_numpy(array))


def checksum_tensor(tensor: Tensor) -> Checksum:
    """Return a checksum of up to `MAX_ELEMENTS` elements, which rounding does not change beyond its tolerance."""
    text = f"{tensor.dtype}".removeprefix("torch.") + f" {list(tensor.shape)}"
    values = tensor.flatten()[:: max(math.ceil(tensor.numel() / MAX_ELEMENTS), 1)].cpu()
    if values.is_complex():
        values = values.real + values.imag / 2
    if not values.is_floating_point():
        if not tensor.dim():
            return Checksum(str(values.item()))
        return Checksum(f"{text} with checksum {zlib.crc32(values.numpy().tobytes()):08x}")
    numbers = np.nan_to_num(values.double().numpy(), nan=0.0, posinf=0.0, neginf=0.0).clip(-1e100, 1e100)
    projection = (numbers * _make_projection_weights()[: len(numbers)]).sum()
    tolerance = max(TOLERANCE, torch.finfo(values.dtype).eps) * math.sqrt(np.square(numbers).sum())
    return Checksum(text, float(projection), tolerance)


@functools.cache
def _make_projection_weights() -> np.ndarray:
    """Return fixed random weights with magnitudes from 0.5 to 1, so that every element and its position count."""
    weights = np.random.RandomState(0).uniform(-0.5, 0.5, MAX_ELEMENTS)
    return weights + np.copysign(0.5, weights)


# -- isolated read -----------------------------------------------------------------------------------------------------
# Run the user's code in a forked child, so that it leaves no trace in this process.
#
# Reading a sample may advance a private generator, fill a cache, open a file or edit a tensor in place. In a child,
# none of that changes what is trained afterwards.


def collect_in_child(values: Iterator[Any], timeout_s: float) -> list[Any]:
    """Advance the generator ``values`` in a child process, and return what it yields, which must fit into JSON.

    The list ends early if the generator raises, crashes or exceeds ``timeout_s``. It is empty except on Linux.
    """
    if sys.platform != "linux" or not os.path.isdir(_DESCRIPTORS):
        return []
    reader, writer = os.pipe()
    with open(reader, "rb", buffering=0) as pipe:
        try:
            pid = _fork_writer(values, writer)
        except OSError:  # no memory or no process left
            return []
        finally:
            os.close(writer)
        try:
            received = bytearray()
            deadline = time.monotonic() + timeout_s
            poll = select.poll()
            poll.register(pipe, select.POLLIN)
            while poll.poll(1000 * max(deadline - time.monotonic(), 0)) and (chunk := pipe.read(1 << 16)):
                received += chunk
        finally:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # the script may ignore SIGCHLD
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    return [json.loads(line) for line in received.split(b"\n")[:-1]]


def _fork_writer(values: Iterator[Any], writer: int) -> int:
    """Fork a child that writes each value as a JSON line to the pipe ``writer``; return the child's process id."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads; the parent has a deadline
        pid = os.fork()
    if pid:
        return pid
    try:
        gc.disable()  # finalizers of the parent's garbage may delete files
        torch.set_num_threads(1)  # the thread pool has not survived the fork
        _detach_descriptors(keep=writer)
        with open(writer, "w", buffering=1, encoding="utf-8") as pipe:
            for value in values:
                pipe.write(json.dumps(value) + "\n")
    finally:
        os._exit(0)


def _detach_descriptors(*, keep: int) -> None:
    """Reopen readable files, whose position the parent shares, and disconnect from sockets, pipes and logs."""
    import fcntl

    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir(_DESCRIPTORS))) - {keep, null}:
        try:
            mode = os.fstat(descriptor).st_mode
        except OSError:  # the listing's own descriptor
            continue
        is_readable = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        if stat.S_ISREG(mode) and is_readable and descriptor > 2:
            reopened = os.open(f"{_DESCRIPTORS}/{descriptor}", os.O_RDONLY)
            os.lseek(reopened, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(reopened, descriptor)
            os.close(reopened)
        elif not stat.S_ISDIR(mode):
            os.dup2(null, descriptor)
