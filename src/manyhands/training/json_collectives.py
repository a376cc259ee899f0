"""Gather and broadcast Python values over a communicator, encoded as JSON and tensors."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.errors import ManyhandsError
from manyhands.launch.supervision.failures import get_error_class_name, rebuild_error
from manyhands.launch.transfer.messages import decode, encode

#: Messages carry 64-bit words, which every transport moves.
_WORD_B = 8
_TAG = 7001


def gather(comm: Communicator, value: Any) -> list[Any] | None:
    """Return every rank's ``value`` in rank order on rank 0, None elsewhere. Collective, counted as ``consensus``.

    Values are numbers, text, lists, tuples, dicts, tensors and instances of a `message_type`.
    """
    if comm.size == 1:
        return [value]
    data = encode(value) if comm.rank != 0 else b""  # it may be a whole optimizer state: copy only what is sent
    length = torch.tensor([len(data)], dtype=torch.int64)
    with comm.count_as("consensus"):
        if comm.rank != 0:
            comm.send(length, 0, _TAG).wait()
            comm.send(_pack_words(data), 0, _TAG).wait()
            return None
        result = [value]
        for source in range(1, comm.size):
            comm.recv(length, source, _TAG)
            n = int(length)
            words = torch.empty(-(-n // _WORD_B), dtype=torch.int64)
            comm.recv(words, source, _TAG)
            result.append(decode(words.numpy().tobytes()[:n]))
        return result


def broadcast_value(comm: Communicator, value: Any, *, first: int = 0) -> Any:
    """Return the ``value`` of rank ``first`` on every rank. Collective, counted as ``control``."""
    if comm.size == 1:
        return value
    sends = comm.rank == first
    data = encode(value) if sends else b""
    length = torch.tensor([len(data)], dtype=torch.int64)
    with comm.count_as("control"):
        comm.broadcast(length, first).wait()
        n = int(length)
        words = _pack_words(data) if sends else torch.zeros(-(-n // _WORD_B), dtype=torch.int64)
        comm.broadcast(words, first).wait()
    return value if sends else decode(words.numpy().tobytes()[:n])


def broadcast_numbers(comm: Communicator, numbers: Sequence[float]) -> list[Any]:
    """Return rank 0's ``numbers`` on every rank, in one message. All pass the same types. Counted as ``control``."""
    values = torch.tensor(numbers)
    with comm.count_as("control"):
        comm.broadcast(values).wait()
    return values.tolist()


def all_gather_values(comm: Communicator, value: Any) -> list[Any]:
    """Return the ``value`` of every rank that is not lost, in rank order, on all of them. Collective."""
    return list(comm.run_on_survivors(lambda group: broadcast_value(group, gather(group, value))))


def decide_on_rank_zero(comm: Communicator, decide: Callable[[], Any]) -> Any:
    """Return rank 0's result of ``decide`` on every rank; an error that it raises there is raised on all ranks."""
    result: Any = None
    error: ManyhandsError | None = None
    if comm.rank == 0:
        try:
            result = decide()
        except ManyhandsError as e:
            error = e
    kind = None if error is None else get_error_class_name(error)
    kind, message, result = broadcast_value(comm, [kind, str(error), result])
    if error is not None:
        raise error
    if kind is not None:
        raise rebuild_error(kind, message)
    return result


def _pack_words(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data + bytes(-len(data) % _WORD_B)), dtype=torch.int64)
