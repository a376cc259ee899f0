"""For evaluation: a forward pass through all stages, whose output every rank gets.

Each rank computes its stages and sends their outputs, after their shapes, to the next rank; the last outputs go to all.
Ranks compute one after the other, so it takes as long as on one worker. Payload is counted under the caller's purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.parallelism.pipeline.scheduling.schedule import Schedule
from manyhands.parallelism.pipeline.stage_p2p import DTYPES, device_of_stages, tensors_of

#: Greatest number of dims of a tensor. A description begins with the dtype and the number of dims.
_DIMS = 14
_TAG = 7101


class Answering(nn.Module):
    """Stands for a cut ``model`` in evaluations; all ranks call it with the same inputs.

    ``answer`` computes the outputs by this rank's ``parts``, which hold the model's modules.
    """

    def __init__(self, model: nn.Module, parts: Iterable[nn.Module], answer: Callable[[Any], Any]) -> None:
        super().__init__()
        self.model = model
        self._parts, self._answer = list(parts), answer

    def train(self, mode: bool = True) -> Answering:
        """Also sets the mode of the parts."""
        super().train(mode)
        for part in self._parts:
            part.train(mode)
        return self

    def forward(self, inputs: Any) -> Any:
        return self._answer(inputs)


def pass_through(stages: Mapping[int, nn.Module], schedule: Schedule, group: Communicator, value: Any) -> Any:
    """The output of the last stage for the inputs ``value``, on every rank. Collective."""
    last, device = schedule.stages - 1, device_of_stages(stages)
    before, after, root = (schedule.stage_rank(s) for s in (group.rank - 1, group.rank + 1, last))
    for s in schedule.stages_of(group.rank):
        if s > 0 and group.size > 1:
            value = _receive(lambda x: group.recv(x, before, _TAG), device)
        value = stages[s](value)
        if s < last and group.size > 1:
            _send(value, s, stages[s], lambda x: group.send(x, after, _TAG).wait())
    if group.rank == root:
        return _send(value, last, stages[last], lambda x: group.broadcast(x, root).wait())
    return _receive(lambda x: group.broadcast(x, root).wait(), device)


def _send(outputs: Any, stage: int, module: nn.Module, send: Callable[[Tensor], object]) -> Any:
    """Send the number of tensors (−1: one, in no tuple), then each one's shape and bytes; returns what was sent."""
    tensors = [x.detach().contiguous() for x in tensors_of(outputs, stage, module)]
    alone = isinstance(outputs, Tensor)
    send(torch.tensor([-1 if alone else len(tensors)]))
    for x in tensors:
        if x.dim() > _DIMS:
            raise BadInput(f"A stage returned {x.dtype} with {x.dim()} dims: stages can pass on at most {_DIMS} dims.")
        send(torch.tensor([DTYPES.index(x.dtype), x.dim(), *x.shape] + [0] * (_DIMS - x.dim())))
        send(x.view(-1).view(torch.uint8))
    return tensors[0] if alone else tuple(tensors)


def _receive(fill: Callable[[Tensor], object], device: torch.device | None) -> Any:
    """What `_send` has sent; ``fill`` receives the next message into a tensor."""
    count, description = torch.zeros(1, dtype=torch.int64), torch.zeros(_DIMS + 2, dtype=torch.int64)
    fill(count)
    tensors = []
    for _ in range(abs(int(count))):
        fill(description)
        dtype, dims, *shape = description.tolist()
        tensors.append(torch.empty(shape[:dims], dtype=DTYPES[dtype], device=device))
        fill(tensors[-1].view(-1).view(torch.uint8))
    return tensors[0] if count < 0 else tuple(tensors)
