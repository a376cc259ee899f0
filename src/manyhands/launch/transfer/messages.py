"""Serialize messages between the launcher and its workers without pickle: a JSON header followed by tensor bytes.

    message = length of header (8 bytes) | header (JSON) | tensors, one after the other

A value can be whatever a checkpoint can hold (`state_tree`), or an instance of a `message_type`. Anything else is
rejected. Decoding imports nothing, so the receiver must have imported the module of such a type.

Messages are never stored.
"""

import json
import math
from typing import Any

import torch
from torch import Tensor

from manyhands._internal import state_tree
from manyhands.errors import BadInput

_MESSAGE_TYPES: dict[str, type] = {}


def message_type[T: type](cls: T) -> T:
    """Register a dataclass or named tuple, so that its instances keep their type when they are sent."""
    known = _MESSAGE_TYPES.get(cls.__name__, cls)
    if known.__module__ != cls.__module__:
        raise TypeError(f"{known.__module__} already defines a message type named {cls.__name__}")
    _MESSAGE_TYPES[cls.__name__] = cls
    return cls


def encode(value: Any) -> bytes:
    """Serialize a message to bytes; raise TypeError if it contains an unsupported type."""
    try:
        structure, tensors = state_tree.encode(value, _MESSAGE_TYPES)
    except BadInput as e:  # the job is wrong, not the user's request
        raise TypeError(str(e)) from None
    places, bodies, offset = {}, [], 0
    for name, tensor in tensors.items():
        body = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        places[name] = [str(tensor.dtype).removeprefix("torch."), list(tensor.shape), offset]
        bodies.append(body)
        offset += len(body)
    header = json.dumps([structure, places]).encode()
    return b"".join([len(header).to_bytes(8, "little"), header, *bodies])


def decode(data: bytes) -> Any:
    """Decode bytes produced by `encode`."""
    n = int.from_bytes(data[:8], "little")
    structure, places = json.loads(data[8 : 8 + n])
    body = memoryview(data)[8 + n :]
    tensors = {name: _decode_tensor(body, *place) for name, place in places.items()}
    return state_tree.decode(structure, tensors, _MESSAGE_TYPES)


def _decode_tensor(body: memoryview, name: str, shape: list[int], offset: int) -> Tensor:
    dtype = getattr(torch, name)
    raw = bytearray(body[offset : offset + math.prod(shape) * dtype.itemsize])
    return torch.frombuffer(raw, dtype=dtype).reshape(shape) if raw else torch.empty(shape, dtype=dtype)
