"""Evaluation of a pipeline: a forward pass through all stages, whose output every rank receives.

Each rank computes its stages and sends their outputs, after their shapes, to the next rank; the last outputs go to all.
Ranks compute one after the other, so it takes as long as on one worker. Payload is counted under the caller's purpose.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, get_replay_layout
from manyhands.parallel.partitions.pipeline.splitting.transcript import AbsentTensor, StructureCodec, pack_bytes
from manyhands.parallel.partitions.pipeline.stage_p2p import DTYPES, get_stages_device, validate_stage_outputs
from manyhands.parallel.partitions.pipeline.tied_weights import TiedWeights
from manyhands.tasks.models.loss_counts import LossWeightFn

#: Greatest number of dims of a tensor. A description begins with the dtype and the number of dims.
_MAX_DIMS = 14
_TAG = 7101


class PipelineEvalModule(nn.Module):
    """A module that evaluates a pipelined model across all stages; all ranks call it with the same inputs.

    ``run_stages`` computes the outputs with this rank's ``stages``, which hold the model's modules. ``counted``: the
    weight of a loss that the model returns (see `models.loss_counts`).
    """

    def __init__(
        self,
        model: nn.Module,
        stages: Iterable[nn.Module],
        run_stages: Callable[..., Any],
        counted: LossWeightFn | None = None,
    ) -> None:
        super().__init__()
        self.model = model
        self.counted = counted
        self._stages, self._run_stages = list(stages), run_stages

    def train(self, mode: bool = True) -> PipelineEvalModule:
        """Set the training mode of the model and of this rank's stages."""
        super().train(mode)
        for stage in self._stages:
            stage.train(mode)
        return self

    def forward(self, inputs: Any, *target: Any) -> Any:
        return self._run_stages(inputs, *target)


def forward_through_stages(
    stages: Mapping[int, nn.Module],
    schedule: PipelineSchedule,
    group: Communicator,
    value: Any,
    *target: Any,
    tied: TiedWeights | None = None,
) -> Any:
    """Run a forward pass through all pipeline stages and return the final output on every rank. Collective."""
    last = schedule.stages - 1
    device = get_stages_device(stages)
    layout = get_replay_layout(stages.values())
    arguments = value, *target
    previous_rank, next_rank, root = (schedule.stage_rank(s) for s in (group.rank - 1, group.rank + 1, last))
    if tied is not None:
        tied.lend(arguments)
    for s in schedule.get_rank_stages(group.rank):
        if s > 0 and group.size > 1:
            value = _receive_outputs(lambda x: group.recv(x, previous_rank, _TAG), device)
        if layout is None:
            value = stages[s](value)
        else:
            value = stages[s](Handover.unpack(arguments, value if s else ()))
            value = value.pack(device) if s < last else _pack_outputs(value, layout.codec, device)
        if s < last and group.size > 1:
            _send_outputs(value, s, stages[s], lambda x: group.send(x, next_rank, _TAG).wait())
    if tied is not None:
        tied.release()
    if group.rank == root:
        value = _send_outputs(value, last, stages[last], lambda x: group.broadcast(x, root).wait())
    else:
        value = _receive_outputs(lambda x: group.broadcast(x, root).wait(), device)
    if layout is None:
        return value
    return layout.codec.decode(json.loads(bytes(value[0].tolist())), lambda leaf: value[leaf[1]])


def _pack_outputs(outputs: Any, codec: StructureCodec, device: torch.device | None) -> tuple[Tensor, ...]:
    """Return a description of a model's structured outputs, followed by their tensors."""
    tensors: list[Tensor] = []

    def encode_leaf(x: Any) -> list[Any] | None:
        if not isinstance(x, Tensor) or isinstance(x, AbsentTensor):
            return None
        tensors.append(x)
        return ["tensor", len(tensors)]

    description = json.dumps(codec.encode(outputs, encode_leaf)).encode()
    return pack_bytes(description, device), *tensors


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
