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

import math
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import BufferRef, from_wire, to_wire
from manyhands.parallel.strategies.common.step_sync import all_gather_json

BufferPolicy = Literal["auto", "average", "rank0", "local"]
#: Dtype and shape of a tensor.
TensorDescription = list[Any]


def synchronize_buffers(buffers: Sequence[BufferRef], comm: Communicator, policy: BufferPolicy) -> list[Tensor]:
    """Return the synchronized values of ``buffers`` as new tensors, in order, omitting those that are None.

    Collective, unless ``buffers`` is empty.
    """
    own_tensors = {b.name: b.tensor for b in buffers if b.tensor is not None}
    if comm.size == 1 or not buffers:
        return [tensor.detach().clone() for tensor in own_tensors.values()]
    averaged = {b.name for b in buffers if policy == "average" or (policy == "auto" and b.use == "statistic")}
    result = {}
    with comm.count_as("consensus"):
        workers_forms = all_gather_json({name: describe_tensor(tensor) for name, tensor in own_tensors.items()}, comm)
        for name in dict.fromkeys(name for by_name in workers_forms for name in by_name):
            forms, own_tensor = ([by_name.get(name) for by_name in workers_forms], own_tensors.get(name))
            root, same_form = 0, all(form == forms[0] for form in forms)
            if not same_form and policy in ("auto", "average"):
                root = _find_largest_rank(forms)
            if (form := forms[root]) is None:
                continue
            like = (
                own_tensor
                if own_tensor is not None and describe_tensor(own_tensor) == form
                else make_zeros(form, own_tensor)
            )
            shared = to_wire(like, name)
            if same_form and name in averaged and shared.dtype.is_floating_point:
                comm.all_reduce(shared, weight=1.0).wait()
            else:
                comm.broadcast(shared, root).wait()
            result[name] = from_wire(shared, like)
    return [result[name] if name in result else tensor.detach().clone() for name, tensor in own_tensors.items()]


def describe_tensor(tensor: Tensor) -> TensorDescription:
    """Return a tensor's dtype and shape in a JSON-serializable form, which `make_zeros` accepts."""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]


def make_zeros(form: TensorDescription, like: Tensor | None = None) -> Tensor:
    """Return zeros of the dtype and shape in ``form``, on the device of ``like``."""
    return torch.zeros(form[1], dtype=getattr(torch, form[0]), device=None if like is None else like.device)


def _find_largest_rank(forms: Sequence[TensorDescription | None]) -> int:
    """Return the first rank with the largest tensor."""
    sizes = [-1 if form is None else math.prod(form[1]) for form in forms]
    return sizes.index(max(sizes))
