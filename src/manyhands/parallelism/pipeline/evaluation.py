"""Evaluation of a pipeline: a forward pass through all stages, whose output every rank receives.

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
from manyhands.parallelism.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallelism.pipeline.stage_p2p import DTYPES, get_stages_device, validate_stage_outputs

#: Greatest number of dims of a tensor. A description begins with the dtype and the number of dims.
_MAX_DIMS = 14
_TAG = 7101


class PipelineEvalModule(nn.Module):
    """A module that evaluates a pipelined model across all stages; all ranks call it with the same inputs.

    ``run_stages`` computes the outputs with this rank's ``stages``, which hold the model's modules.
    """

    def __init__(self, model: nn.Module, stages: Iterable[nn.Module], run_stages: Callable[[Any], Any]) -> None:
        super().__init__()
        self.model = model
        self._stages, self._run_stages = list(stages), run_stages

    def train(self, mode: bool = True) -> PipelineEvalModule:
        """Set the training mode of the model and of this rank's stages."""
        super().train(mode)
        for stage in self._stages:
            stage.train(mode)
        return self

    def forward(self, inputs: Any) -> Any:
        return self._run_stages(inputs)


def forward_through_stages(
    stages: Mapping[int, nn.Module], schedule: PipelineSchedule, group: Communicator, value: Any
) -> Any:
    """Run a forward pass through all pipeline stages and return the final output on every rank. Collective."""
    last = schedule.stages - 1
    device = get_stages_device(stages)
    previous_rank, next_rank, root = (schedule.stage_rank(s) for s in (group.rank - 1, group.rank + 1, last))
    for s in schedule.get_rank_stages(group.rank):
        if s > 0 and group.size > 1:
            value = _receive_outputs(lambda x: group.recv(x, previous_rank, _TAG), device)
        value = stages[s](value)
        if s < last and group.size > 1:
            _send_outputs(value, s, stages[s], lambda x: group.send(x, next_rank, _TAG).wait())
    if group.rank == root:
        return _send_outputs(value, last, stages[last], lambda x: group.broadcast(x, root).wait())
    return _receive_outputs(lambda x: group.broadcast(x, root).wait(), device)


def _send_outputs(outputs: Any, stage: int, module: nn.Module, send: Callable[[Tensor], object]) -> Any:
    """Send a stage's outputs and return them detached: first the tensor count (−1 for a bare tensor), then each
    tensor's dtype, shape and bytes.
    """
    tensors = [x.detach().contiguous() for x in validate_stage_outputs(outputs, stage, module)]
    is_single_tensor = isinstance(outputs, Tensor)
    send(torch.tensor([-1 if is_single_tensor else len(tensors)]))
    for x in tensors:
        if x.dim() > _MAX_DIMS:
            raise BadInput(
                f"A stage returned {x.dtype} with {x.dim()} dims: stages can pass on at most {_MAX_DIMS} dims."
            )
        send(torch.tensor([DTYPES.index(x.dtype), x.dim(), *x.shape] + [0] * (_MAX_DIMS - x.dim())))
        send(x.view(-1).view(torch.uint8))
    return tensors[0] if is_single_tensor else tuple(tensors)


def _receive_outputs(fill: Callable[[Tensor], object], device: torch.device | None) -> Any:
    """Receive a stage's outputs from `_send_outputs`; the callback ``fill`` receives one message into a tensor."""
    count = torch.zeros(1, dtype=torch.int64)
    description = torch.zeros(_MAX_DIMS + 2, dtype=torch.int64)
    fill(count)
    tensors = []
    for _ in range(abs(int(count))):
        fill(description)
        dtype, dims, *shape = description.tolist()
        tensors.append(torch.empty(shape[:dims], dtype=DTYPES[dtype], device=device))
        fill(tensors[-1].view(-1).view(torch.uint8))
    return tensors[0] if count < 0 else tuple(tensors)
