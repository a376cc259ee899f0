"""How workers synchronize a model's buffers (BatchNorm's statistics, masks, tables) for evaluation, checkpoints and
export. Each worker updates buffers from its own share. The policies are:

    auto      statistics of batch normalization are averaged over workers, others taken from rank 0
    average   floating-point and complex buffers are averaged over workers, others taken from rank 0
    rank0     all are taken from rank 0
    local     every worker keeps its own; rank 0's are exported

BatchNorm's running statistics are a linear recurrence of the batch statistics, and training itself never reads them. So
averaging them only when they are needed (evaluation, checkpoint, end) equals averaging them at every step, up to
rounding. Buffers that training does read are kept equal from step to step under ``auto``, see `running_state`, so any
worker's value will do.

If a buffer's shape differs between workers, it is a mask or a table that each made as long as it needed; under ``auto``
and ``average`` all get the longest. Counted separately as ``consensus``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.interfaces import Buffer, carried, put_down
from manyhands.strategies.common.step_sync import values_of_all

Policy = Literal["auto", "average", "rank0", "local"]
#: Dtype and shape of a tensor.
Form = list[Any]


def agree(buffers: Sequence[Buffer], comm: Communicator, policy: Policy) -> list[Tensor]:
    """Return the synchronized values of ``buffers`` as new tensors, in order, omitting those that are None.

    Collective, unless ``buffers`` is empty.
    """
    own_tensors = {b.name: b.tensor for b in buffers if b.tensor is not None}
    if comm.size == 1 or not buffers:
        return [tensor.detach().clone() for tensor in own_tensors.values()]
    averaged = {b.name for b in buffers if policy == "average" or (policy == "auto" and b.use == "statistic")}
    result = {}
    with comm.counting("consensus"):
        workers_forms = values_of_all({name: form_of(tensor) for name, tensor in own_tensors.items()}, comm)
        for name in dict.fromkeys(name for by_name in workers_forms for name in by_name):
            forms, own_tensor = ([by_name.get(name) for by_name in workers_forms], own_tensors.get(name))
            root, same_form = 0, all(form == forms[0] for form in forms)
            if not same_form and policy in ("auto", "average"):
                root = _longest(forms)
            if (form := forms[root]) is None:
                continue
            like = own_tensor if own_tensor is not None and form_of(own_tensor) == form else empty(form, own_tensor)
            shared = carried(like, name)
            if same_form and name in averaged and shared.dtype.is_floating_point:
                comm.all_reduce(shared, weight=1.0).wait()
            else:
                comm.broadcast(shared, root).wait()
            result[name] = put_down(shared, like)
    return [result[name] if name in result else tensor.detach().clone() for name, tensor in own_tensors.items()]


def form_of(tensor: Tensor) -> Form:
    """Return a tensor's dtype and shape in a JSON-serializable form, which `empty` accepts."""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]


def empty(form: Form, like: Tensor | None = None) -> Tensor:
    """Return zeros of the dtype and shape in ``form``, on the device of ``like``."""
    return torch.zeros(form[1], dtype=getattr(torch, form[0]), device=None if like is None else like.device)


def _longest(forms: Sequence[Form | None]) -> int:
    """Return the first rank with the largest tensor."""
    sizes = [-1 if form is None else math.prod(form[1]) for form in forms]
    return sizes.index(max(sizes))
