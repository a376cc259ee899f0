"""Move Python objects such as callbacks, with their current state, from a worker to the worker that replaces it.

The bytes pass only through the pipes that both have inherited from their launcher, as live objects do when a worker
starts (`object_transfer`). The launcher does not unpack them, and they are never written to a file.
"""

from __future__ import annotations

import copyreg
import io
from collections.abc import Mapping
from contextvars import ContextVar
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch import Tensor

_counterparts: ContextVar[Mapping[str, Any]] = ContextVar("counterparts")


def pack(value: Any, staying: Mapping[str, Any]) -> Tensor:
    """Serialize ``value``; objects in ``staying``, of which the receiver has its own, are stored only by name."""
    names = {id(part): name for name, part in staying.items()}

    class Packer(ForkingPickler):
        def reducer_override(self, obj: Any) -> Any:
            return (_get_counterpart, (names[id(obj)],)) if id(obj) in names else NotImplemented

    stream = io.BytesIO()
    packer = Packer(stream)
    packer.dispatch_table = copyreg.dispatch_table  # tensors by value: a descriptor would end with this process
    packer.dump(value)
    return torch.frombuffer(bytearray(stream.getvalue()), dtype=torch.uint8)


def unpack(packed: Tensor, counterparts: Mapping[str, Any]) -> Any:
    """Deserialize the result of `pack`, substituting ``counterparts`` for the objects stored by name."""
    token = _counterparts.set(counterparts)
    try:
        return ForkingPickler.loads(packed.numpy().tobytes())
    finally:
        _counterparts.reset(token)


def _get_counterpart(name: str) -> Any:
    return _counterparts.get()[name]
