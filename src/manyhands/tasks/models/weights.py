"""Read a model's weights from safetensors files, one tensor or slice at a time.

A factory that calls `load_weights` can be partitioned without any process holding the whole model: each worker then
reads only its slices (`models.deferred`). Tensors are memory-mapped one by one, whereas the safetensors reader maps the
whole file, which a limit on a process's memory counts in full.
"""

import json
import logging
import math
import mmap
import os
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor, nn

from manyhands.errors import BadInput
from manyhands.tasks.models.deferred.tensor import DeferredTensor, defer_copy

log = logging.getLogger(__name__)

DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.complex64: "C64",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
_DTYPES_BY_NAME = {name: dtype for dtype, name in DTYPES.items()}
#: The limit of the safetensors format.
_MAX_HEADER_B = 100_000_000


class OpenFile:
    """A file that stays readable for as long as this object exists, even if it is removed or replaced."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
        weakref.finalize(self, os.close, self.descriptor)


@dataclass(frozen=True)
class StoredTensor:
    """The place of a tensor in a safetensors file. Its text is the same for copies of the file in other folders."""

    file: OpenFile = field(repr=False)
    key: str
    offset_B: int
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def size_B(self) -> int:
        """The number of bytes that the tensor takes."""
        return math.prod(self.shape) * self.dtype.itemsize

    def map(self) -> Tensor:
        """Map the tensor into memory. Only the pages that are touched are read, and writes do not reach the file."""
        if not self.size_B:
            return torch.empty(self.shape, dtype=self.dtype)
        skipped_B = self.offset_B % mmap.ALLOCATIONGRANULARITY
        pages = mmap.mmap(
            self.file.descriptor, skipped_B + self.size_B, access=mmap.ACCESS_COPY, offset=self.offset_B - skipped_B
        )
        return torch.frombuffer(pages, dtype=self.dtype, offset=skipped_B).view(self.shape)

    def read_start(self, elements: int) -> bytes:
        """Return the bytes of the first ``elements`` elements."""
        with self.file.path.open("rb") as file:
            file.seek(self.offset_B)
            return file.read(min(self.size_B, elements * self.dtype.itemsize))

    def has_same_values(self, other: StoredTensor) -> bool:
        """Return whether two stored tensors are equal."""
        return self == other or torch.equal(self.map(), other.map().to(self.dtype))

    def __call__(self, target: Tensor) -> Tensor:
        """Copy the values into ``target``."""
        return target.copy_(self.map())


class MappedTensors(Mapping[str, Tensor]):
    """Stored tensors by name, each of which is mapped anew when it is looked up, and so is resident only while used."""

    def __init__(self, stored: Mapping[str, StoredTensor]) -> None:
        self._stored = stored

    def __getitem__(self, name: str) -> Tensor:
        return self._stored[name].map()

    def __iter__(self) -> Iterator[str]:
        return iter(self._stored)

    def __len__(self) -> int:
        return len(self._stored)


def list_stored_tensors(files: Iterable[str | os.PathLike[str]]) -> dict[str, StoredTensor]:
    """Return the tensors of safetensors ``files`` by key, reading only the headers. Raise `BadInput` for a bad file."""
    stored: dict[str, StoredTensor] = {}
    for path in (Path(file).absolute() for file in files):
        try:
            stored |= _read_header(path)
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
            raise BadInput(f"{path} cannot be read as a safetensors file: {type(e).__name__}: {e}") from e
    return stored


def _read_header(path: Path) -> dict[str, StoredTensor]:
    source = OpenFile(path)
    with open(source.descriptor, "rb", closefd=False) as file:
        file_B = os.fstat(file.fileno()).st_size
        header_B = int.from_bytes(file.read(8), "little")
        if header_B > min(file_B - 8, _MAX_HEADER_B):
            raise ValueError("the header is longer than the file")
        header = json.loads(file.read(header_B))
    header.pop("__metadata__", None)
    stored = {}
    for key, entry in header.items():
        begin, end = entry["data_offsets"]
        tensor = StoredTensor(source, key, 8 + header_B + begin, tuple(entry["shape"]), _DTYPES_BY_NAME[entry["dtype"]])
        if min((begin, *tensor.shape)) < 0 or tensor.size_B != end - begin or tensor.offset_B + tensor.size_B > file_B:
            raise ValueError(f"the file does not hold all of {key!r}")
        stored[key] = tensor
    return stored


def load_weights(
    model: nn.Module, files: Iterable[str | os.PathLike[str]], keys: Mapping[str, str] | None = None
) -> list[str]:
    """Load safetensors ``files`` into ``model``, and return the names in its ``state_dict`` that were not loaded.

    ``keys`` maps names in the ``state_dict`` to keys in the files; by default they are equal. One name suffices for a
    tied tensor; if the files hold different values for its names, it takes the first, with a warning. Values are
    converted to the model's dtypes. Raises `BadInput` if a shape differs.
    """
    stored, tensors = list_stored_tensors(files), model.state_dict(keep_vars=True)
    loaded: dict[int, StoredTensor] = {}
    for name, tensor in tensors.items():
        key = name if keys is None else keys.get(name)
        if key is None or key not in stored:
            continue
        source = stored[key]
        if (first := loaded.get(id(tensor))) is not None:
            if not first.has_same_values(source):
                log.warning("%s is not loaded: the model ties it to %s, whose stored values differ", key, first.key)
            continue
        if source.shape != tuple(tensor.shape):
            raise BadInput(
                f"{source.file.path} holds {key!r} with shape {source.shape}, but the model's {name!r} has shape "
                f"{tuple(tensor.shape)}."
            )
        loaded[id(tensor)] = source
        if isinstance(tensor, DeferredTensor):
            defer_copy(tensor, source)
        elif not tensor.is_meta:
            source(tensor.detach())
    return [name for name, tensor in tensors.items() if id(tensor) not in loaded]


def untie_parameter(model: nn.Module, name: str) -> None:
    """Give one name of a tied parameter its own, uninitialized memory."""
    tied = model.get_parameter(name)
    path, _, key = name.rpartition(".")
    own = nn.Parameter(torch.empty(tied.shape, dtype=tied.dtype), tied.requires_grad)
    model.get_submodule(path).register_parameter(key, own)
    getattr(model, "all_tied_weights_keys", {}).pop(name, None)  # what transformers leaves out when it saves


def is_extension(stored: Sequence[str], wanted: Sequence[str] | None) -> bool:
    """Return whether the ``wanted`` classes are the ``stored`` ones, and further ones after them."""
    return wanted is not None and 1 < len(stored) < len(wanted) and list(wanted[: len(stored)]) == list(stored)


def is_longer(shape: Sequence[int], stored: Sequence[int]) -> bool:
    """Return whether a tensor differs from a stored one only by further rows."""
    return len(shape) == len(stored) > 0 and shape[0] > stored[0] and tuple(shape[1:]) == tuple(stored[1:])


def append_rows(stored: Tensor, count: int) -> Tensor:
    """Return ``count`` rows, of which the new ones are the mean. So no new class wins until it has been learned."""
    return torch.cat([stored, stored.mean(0, keepdim=True).expand(count - len(stored), *stored.shape[1:])])


@torch.no_grad()
def load_shorter_tensors(model: nn.Module, stored: Mapping[str, StoredTensor], classes: int) -> list[str]:
    """Load the tensors with a row for each of the stored ``classes``, if the model has more; return their names."""
    loaded = []
    for name, tensor in model.state_dict(keep_vars=True).items():
        if name in stored and is_longer(tensor.shape, stored[name].shape) and stored[name].shape[0] == classes:
            if not tensor.is_meta:
                tensor.copy_(append_rows(stored[name].map(), len(tensor)))
            loaded.append(name)
    return loaded
