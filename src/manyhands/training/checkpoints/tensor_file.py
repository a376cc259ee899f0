"""Stream tensors into a safetensors file, hashing and syncing it; every write failure is an OSError.

The format (github.com/huggingface/safetensors, "Format"): 8 bytes little-endian header length, a JSON header
``{name: {dtype, shape, data_offsets}}`` padded with spaces to 8 bytes, then the tensors without gaps. The safetensors
writer is not used because it returns no hash of what it *meant* to write (with which a read-back is compared), wraps a
full disk in an error of its own, and rejects overlapping views. Files are read by safetensors.

Cost: a contiguous copy of one tensor at a time, unless it is contiguous on the CPU already.
"""

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from manyhands.errors import BadInput
from manyhands.tasks.models.weights import DTYPES as DTYPES

#: Bytes handed to the kernel and to the hash at a time: large enough that call overhead vanishes, small beside a cache.
CHUNK_B = 1 << 20

#: By the `id` of a meta tensor, the file and the offset in bytes at which its values belong.
Holes = dict[int, tuple[Path, int]]


@dataclass(frozen=True)
class FileChecksum:
    """The size and hash that a file must have."""

    size_B: int
    sha256: str


def check_storable(tensors: Mapping[str, Tensor], *, holes: bool = False) -> None:
    """Raise `BadInput`, naming the tensor, if safetensors cannot store one of ``tensors``. ``holes`` are allowed."""
    for name, tensor in tensors.items():
        kind = f"{tensor.dtype}".removeprefix("torch.")
        if tensor.dtype not in DTYPES:
            raise BadInput(f"Tensor {name!r} is {kind}, which safetensors cannot hold. Store it in another dtype.")
        if tensor.layout is not torch.strided or (tensor.is_meta and not holes):
            where = "on the meta device" if tensor.is_meta else f"{tensor.layout}".removeprefix("torch.")
            raise BadInput(f"Tensor {name!r} is {where}: a checkpoint holds dense tensors with values.")


def write_tensors(path: Path, tensors: Mapping[str, Tensor]) -> FileChecksum:
    """Write and sync ``tensors``, which have passed `check_storable`; return the checksum of the intended bytes."""
    start, offsets_B = _encode_header(tensors)
    return write_bytes(path, [memoryview(start), *(view_as_bytes(tensors[name]) for name in offsets_B)])


def write_with_holes(files: Mapping[Path, Mapping[str, Tensor]], fill: Callable[[Holes], None]) -> None:
    """Write safetensors ``files`` with holes in the place of meta tensors, and call ``fill``. Nothing is synced."""
    holes: Holes = {}
    for path, tensors in files.items():
        start, offsets_B = _encode_header(tensors)
        with open(path, "xb") as file:
            file.write(start)
            file.truncate(len(start) + sum(x.numel() * x.element_size() for x in tensors.values()))
            for name, offset_B in offsets_B.items():
                if tensors[name].is_meta:
                    holes[id(tensors[name])] = path, offset_B
                else:
                    file.seek(offset_B)
                    file.write(view_as_bytes(tensors[name]))
    fill(holes)


def sync_file(path: Path) -> FileChecksum:
    """Force a file that other processes have written to disk, and return its checksum."""
    with open(path, "r+b") as file:
        os.fsync(file.fileno())
    return compute_checksum(path)


def _encode_header(tensors: Mapping[str, Tensor]) -> tuple[bytes, dict[str, int]]:
    """Return the bytes that precede the tensors in a file, and the tensors' offsets in it, in ascending order."""
    # Widest dtype first keeps every tensor aligned, as the safetensors writer does.
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}  # some versions of transformers require it
    end, begins = 0, {}
    for name in names:
        begin, end = end, end + tensors[name].numel() * tensors[name].element_size()
        begins[name] = begin
        shape = list(tensors[name].shape)
        header[name] = {"dtype": DTYPES[tensors[name].dtype], "shape": shape, "data_offsets": [begin, end]}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    start = len(text).to_bytes(8, "little") + text
    return start, {name: len(start) + begin for name, begin in begins.items()}


def write_bytes(path: Path, parts: Iterable[memoryview]) -> FileChecksum:
    """Write the byte buffers ``parts`` consecutively to a new file, fsync it, and return the checksum of the bytes."""
    digest, size_B = hashlib.sha256(), 0
    with open(path, "xb", buffering=CHUNK_B) as file:
        for part in parts:
            for lo in range(0, len(part), CHUNK_B):
                chunk = part[lo : lo + CHUNK_B]
                digest.update(chunk)
                file.write(chunk)
                size_B += len(chunk)
        file.flush()
        os.fsync(file.fileno())
    return FileChecksum(size_B, digest.hexdigest())


def compute_checksum(path: Path) -> FileChecksum:
    """Return the size and SHA-256 of the regular file ``path``, without following a symbolic link."""
    descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0))
    with open(descriptor, "rb", buffering=0) as file:
        digest = hashlib.file_digest(file, "sha256")
        return FileChecksum(file.tell(), digest.hexdigest())


def view_as_bytes(tensor: Tensor) -> memoryview:
    """Return the bytes of a tensor's elements in row-major order; a copy only if it is not so on the CPU."""
    plain = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    return plain.reshape(-1).view(torch.uint8).numpy().data
