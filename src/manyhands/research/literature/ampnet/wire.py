"""Sends AMPNet messages between ranks in fixed-size envelopes; tensors that do not fit follow as separate messages.

All envelopes have the same length, because a receiver must know the length in advance. An envelope begins with its
text, which is JSON; no pickle is read. Messages of dynamic networks are mostly small, and a second message would cost
as much as the first.
"""

import json
import math
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator, Work
from manyhands.errors import BadInput
from manyhands.research.literature.ampnet.message import Message, State

_ENVELOPE_TAG = 7301
_TENSOR_TAG = 7302
#: The edge number of a message that does not travel along an edge.
NO_EDGE = -1
#: Bytes of an envelope: room for some 100 bytes of text and 200 numbers of float32. Less than fits into a packet.
ENVELOPE_B = 1024
#: Bytes at the beginning that contain the length of the text.
_LENGTH_B = 8
_DTYPES = (
    *(torch.float32, torch.float64, torch.float16, torch.bfloat16),
    *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
)
_DTYPE_CODES = {dtype: code for code, dtype in enumerate(_DTYPES)}
_encode_json = json.JSONEncoder(separators=(",", ":")).encode


class ParcelKind(IntEnum):
    """The kinds of message between ranks."""

    FORWARD = 0  # a payload has come along an edge
    BACKWARD = 1  # a gradient has come back along it
    ANSWERED = 2  # an instance's output is known; only in evaluation
    OUTPUT = 3  # the outputs of all instances
    END = 4  # all instances are through


class Parcel(NamedTuple):
    """A message with its kind and the number of its edge (or `NO_EDGE`)."""

    kind: ParcelKind
    edge: int
    message: Message


def send(comm: Communicator, to: int, parcel: Parcel) -> list[Work]:
    """Start sending a message to another rank and return the work handles; do not modify its tensors until done.

    Tensors' bytes count as ``cut``, also in an envelope; envelopes count as ``control``.
    """
    message = parcel.message
    specs = [x if x is None else _describe_tensor(x) for x in message.payload]
    text = _encode_json([parcel.kind, parcel.edge, message.state.key, message.state.counters, specs]).encode()
    if _LENGTH_B + len(text) > ENVELOPE_B:
        raise BadInput(
            f"a message of {message.state} is too large: its counters and shapes take {len(text)} bytes as text, and "
            f"{ENVELOPE_B - _LENGTH_B} fit."
        )
    tensors = [x.detach().contiguous().view(-1).view(torch.uint8) for x in message.payload if x is not None]
    sizes = [x.numel() for x in tensors]
    offset = _align(_LENGTH_B + len(text))
    separate = offset + sum(map(_align, sizes)) > ENVELOPE_B
    buffer = bytearray(ENVELOPE_B)
    buffer[:_LENGTH_B] = (len(text) << 1 | separate).to_bytes(_LENGTH_B, "little")
    buffer[_LENGTH_B : _LENGTH_B + len(text)] = text
    if not separate:
        for x, n_B in zip(tensors, sizes, strict=True):
            buffer[offset : offset + n_B] = x.numpy().data
            offset += _align(n_B)
    with comm.count_as("control"):
        works = [comm.send(torch.frombuffer(buffer, dtype=torch.uint8), to, _ENVELOPE_TAG)]
    if separate:
        with comm.count_as("cut"):
            works += [comm.send(x, to, _TENSOR_TAG) for x in tensors]
    elif tensors:
        tally = comm.counters.tallies["cut"]["send"]
        tally.calls += 1
        tally.messages += 1
        tally.sent_B += sum(sizes)
    return works


def receive(comm: Communicator, frm: int | None = None) -> Parcel:
    """Receive the next message from rank ``frm``, or from any rank."""
    buffer = bytearray(ENVELOPE_B)
    source = comm.recv(torch.frombuffer(buffer, dtype=torch.uint8), frm, _ENVELOPE_TAG).source
    length = int.from_bytes(buffer[:_LENGTH_B], "little")
    length, separate = length >> 1, length & 1
    kind, edge, key, counters, specs = json.loads(buffer[_LENGTH_B : _LENGTH_B + length])
    offset = _align(_LENGTH_B + length)
    payload: list[Tensor | None] = []
    for spec in specs:
        if spec is None:
            payload.append(None)
            continue
        code, needs_gradient, *shape = spec
        dtype = _DTYPES[code]
        numel = math.prod(shape)
        if separate or not numel:
            x = torch.empty(shape, dtype=dtype)
            if separate:
                comm.recv(x.view(-1).view(torch.uint8), source, _TENSOR_TAG)
        else:
            x = torch.frombuffer(buffer, dtype=dtype, count=numel, offset=offset).view(shape)
            offset += _align(numel * dtype.itemsize)
        payload.append(x.requires_grad_() if needs_gradient else x)
    return Parcel(ParcelKind(kind), edge, Message(tuple(payload), State(key, tuple((n, v) for n, v in counters))))


def has_message(comm: Communicator) -> bool:
    """Return whether an AMPNet message is ready to be received, as far as the transport can tell without waiting."""
    return comm.has_message(_ENVELOPE_TAG)


def _describe_tensor(x: Tensor) -> list[int]:
    """Encode a tensor's dtype, ``requires_grad`` and shape as integers."""
    if x.dtype not in _DTYPE_CODES or x.layout is not torch.strided:
        raise BadInput(
            f"a message has a tensor of {x.dtype} in {x.layout} layout: only dense tensors of common float, integer "
            "and boolean dtypes can be sent."
        )
    return [_DTYPE_CODES[x.dtype], int(x.requires_grad), *x.shape]


def _align(n_B: int) -> int:
    """Round a byte offset up to the alignment of the widest dtype."""
    return -(-n_B // 8) * 8
