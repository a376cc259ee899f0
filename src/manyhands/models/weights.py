"""Read a model's weights from safetensors files, one tensor or slice at a time.

A factory that calls `load_weights` can be partitioned without any process holding the whole model: each worker then
reads only its slices (`models.deferred`). Tensors are memory-mapped one by one, whereas the safetensors reader maps the
whole file, which a limit on a process's memory counts in full.
"""

from __future__ import annotations

import json
import math
import mmap
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from manyhands.errors import BadInput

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


@dataclass(frozen=True)
class StoredTensor:
    """The place of a tensor in a safetensors file."""

    path: Path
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
        with open(self.path, "rb") as file:
            pages = mmap.mmap(
                file.fileno(), skipped_B + self.size_B, access=mmap.ACCESS_COPY, offset=self.offset_B - skipped_B
            )
        return torch.frombuffer(pages, dtype=self.dtype, offset=skipped_B).view(self.shape)


def list_stored_tensors(files: Iterable[str | os.PathLike[str]]) -> dict[str, StoredTensor]:
    """Return the tensors of safetensors ``files`` by key, reading only the headers. Raise `BadInput` for a bad file."""
    stored = {}
    for path in (Path(file).absolute() for file in files):
        try:
            stored |= _read_header(path)
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
            raise BadInput(f"{path} cannot be read as a safetensors file: {type(e).__name__}: {e}") from e
    return stored


def _read_header(path: Path) -> dict[str, StoredTensor]:
    with open(path, "rb") as file:
        file_B = os.fstat(file.fileno()).st_size
        header_B = int.from_bytes(file.read(8), "little")
        if header_B > min(file_B - 8, _MAX_HEADER_B):
            raise ValueError("the header is longer than the file")
        header = json.loads(file.read(header_B))
    header.pop("__metadata__", None)
    stored = {}
    for key, entry in header.items():
        begin, end = entry["data_offsets"]
        tensor = StoredTensor(path, 8 + header_B + begin, tuple(entry["shape"]), _DTYPES_BY_NAME[entry["dtype"]])
        if min((begin, *tensor.shape)) < 0 or tensor.size_B != end - begin or tensor.offset_B + tensor.size_B > file_B:
            raise ValueError(f"the file does not hold all of {key!r}")
        stored[key] = tensor
    return stored


def load_weights(
    model: nn.Module, files: Iterable[str | os.PathLike[str]], keys: Mapping[str, str] | None = None
) -> list[str]:
    """Load safetensors ``files`` into ``model``, and return the names in its ``state_dict`` that were not loaded.

    ``keys`` maps names in the ``state_dict`` to keys in the files; by default they are equal. One name suffices for a
    tied tensor. Values are converted to the model's dtypes. Raises `BadInput` if a shape differs.
    """
    stored, tensors = list_stored_tensors(files), model.state_dict(keep_vars=True)
    loaded: set[int] = set()
    for name, tensor in tensors.items():
        key = name if keys is None else keys.get(name)
        if key is None or key not in stored or id(tensor) in loaded:
            continue
        source = stored[key]
        if source.shape != tuple(tensor.shape):
            raise BadInput(
                f"{source.path} holds {key!r} with shape {source.shape}, but the model's {name!r} has shape "
                f"{tuple(tensor.shape)}."
            )
        loaded.add(id(tensor))
        if not tensor.is_meta:
            tensor.detach().copy_(source.map())
    return [name for name, tensor in tensors.items() if id(tensor) not in loaded]
