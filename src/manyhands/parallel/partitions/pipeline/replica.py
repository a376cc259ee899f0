"""The replica of a pipeline worker, through which a training strategy accesses that worker's stages.

A batch passes through the stages of all ranks along the pipeline axis, in micro-batches; the last stage broadcasts loss
and count. Every trainable parameter belongs to one rank (see `tied_weights`), so each rank of the axis has its own
flat buffers, which it synchronizes with the same stage of other replicas.

Payload per rank and step: activations forward and gradients backward at each stage boundary, counted as ``cut``.

*Guarantee*: loss and gradients are those of one worker with the same micro-batches, up to summation order.
"""

import functools
import json
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import own_buffers, own_parameters
from manyhands.communication.communicator import Communicator
from manyhands.engine.blocks import NativeBlocks, find_blocks
from manyhands.engine.patches.layers import start_stage_layers
from manyhands.engine.tape import find_unhooked_gradient
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.partitions.pipeline.runtime import Pipeline
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, ReplayStage, get_replay_layout
from manyhands.parallel.partitions.pipeline.splitting.transcript import AbsentTensor, StructureCodec, pack_bytes
from manyhands.parallel.partitions.pipeline.stage_p2p import DTYPES, get_stages_device, validate_stage_outputs
from manyhands.parallel.partitions.pipeline.tied_weights import TiedWeights
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.passes import LastPassHook
from manyhands.tasks.models.loss_counts import LossWeightFn

#: Greatest number of dims of a tensor. A description begins with the dtype and the number of dims.
_MAX_DIMS = 14
_TAG = 7101


def keep_stages(model: nn.Module, stages: dict[int, nn.Module], every: Sequence[nn.Module] = ()) -> None:
    """Remove from ``model`` the parameters and buffers that none of ``stages`` uses.

    The stages hold the model's own modules. ``every``: all stages of the model. What none of them uses stays with the
    first, so that checkpoints contain it. Raises `BadInput` if nothing is left to train.
    """
    used = _collect_tensor_ids(stages.values())
    if 0 in stages and every:
        used |= _collect_tensor_ids([model]) - _collect_tensor_ids(every)
    for module in model.modules():
        for tensors in (own_parameters(module), own_buffers(module)):
            for name, tensor in tensors.items():
                if tensor is not None and id(tensor) not in used:
                    tensors[name] = None
    if not any(p.requires_grad for p in model.parameters()):
        raise_untrainable_stages(stages)


def raise_untrainable_stages(stages: Iterable[int]) -> NoReturn:
    """Raise `BadInput` for a worker whose ``stages`` have no trainable parameters."""
    raise BadInput(
        f"pipeline: stage {', '.join(map(str, stages))} has no trainable parameters, so its worker would have "
        "nothing to learn. Split elsewhere, e.g. pipeline=\"one_f_one_b(cut='module')\", or into fewer stages."
    )


def _collect_tensor_ids(modules: Iterable[nn.Module]) -> set[int]:
    return {id(x) for module in modules for x in (*module.parameters(), *module.buffers())}


def _find_gradient(pipeline: weakref.ref[Pipeline], weight: Tensor) -> Tensor | None:
    """Return the gradient to which a layer may add in place, which saves a temporary for every micro-batch."""
    running = pipeline()
    return find_unhooked_gradient(weight) if running is not None and running.is_accumulating else None


class PipelineReplica(DataReplica):
    """A `DataReplica` that holds only this rank's pipeline stages; batches pass through all pipeline ranks."""

    pipeline: Pipeline

    def __init__(
        self,
        *arguments: Any,
        stages: dict[int, nn.Module],
        schedule: PipelineSchedule,
        recompute: bool = False,
        tied: TiedWeights | None = None,
        native: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, divided=frozenset({"pipeline"}), **options)
        self._group = self._comm.get_axis_group(frozenset({"pipeline"}))
        last = schedule.stages - 1
        self.pipeline = Pipeline(
            stages,
            schedule,
            self._group,
            self.terms.sum_terms if self.loss is None else self.loss,  # the model may return named terms of its loss
            recompute=recompute,
            shares=self._shares,
            autocast=self._autocast,
            counter=self._counter,
            tied=tied,
        )
        self._source = schedule.stage_rank(last)
        answer = functools.partial(forward_through_stages, stages, schedule, self._group, tied=tied)
        self.inference_model = PipelineEvalModule(self.model, stages.values(), answer, counted=self._counter)
        self._start_stages(stages.values(), native=native, splits_backward=schedule.splits_backward)

    def _start_stages(self, stages: Collection[nn.Module], *, native: bool, splits_backward: bool) -> None:
        """Run the stages' blocks as regions, and their other layers one by one."""
        replaying = [stage for stage in stages if isinstance(stage, ReplayStage)]
        plain = nn.ModuleList(stage for stage in stages if native and stage not in replaying)
        find_gradient = functools.partial(_find_gradient, weakref.ref(self.pipeline))
        blocks = nn.ModuleList()
        if native and not splits_backward:  # a region computes the gradients of inputs and weights at once
            self._native_blocks = NativeBlocks(self.model, find_gradient)
            self._native_blocks.attach(blocks.extend(find_blocks(plain)))
            blocks.extend(block for stage in replaying for block in stage.follow_blocks(self._native_blocks))
        self.pipeline.has_regions = bool(blocks)
        layers = [m for stage in plain for m in stage.modules() if next(m.children(), None) is None]
        layers += (layer for stage in replaying for layer in stage.list_layers())
        inner = set(blocks.modules())
        self._layers = nn.ModuleList(layer for layer in dict.fromkeys(layers) if layer not in inner)
        if native or (replaying and not splits_backward):
            start_stage_layers(self._layers, find_gradient, native=native)

    def _run_passes(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        loss, count, divisor = self._run_pipeline(batch)
        if divisor != 1:
            for piece in self.pieces:
                piece.grad.div_(divisor)
        return torch.tensor(loss), count

    def _run_pipeline(self, batch: Batch, others: Collection[int] = ()) -> tuple[float, float, float]:
        """Run a batch through all stages; return loss, loss weight and gradient divisor on all ranks. Collective."""
        t0 = time.perf_counter()
        with self._group.count_as("cut"):
            outcome = self.pipeline.run(batch.inputs, batch.target, batch.count, others)
        numbers = [0.0] * 3 if outcome is None else [float(outcome.loss), outcome.count, outcome.divisor]
        shared_result = torch.tensor(numbers, dtype=torch.float64)
        with self._group.count_as("control"):
            self._group.broadcast(shared_result, self._source).wait()
        # Only forwards and backwards of its own stages count as this rank's compute time.
        self.compute_s -= time.perf_counter() - t0 - self.pipeline.times.compute_s
        loss, count, divisor = shared_result.tolist()
        return loss, count, divisor


# -- evaluation --------------------------------------------------------------------------------------------------------
# Evaluation of a pipeline: a forward pass through all stages, whose output every rank receives.
#
# Each rank computes its stages and sends their outputs, after their shapes, to the next rank; the last outputs go to
# all. Ranks compute one after the other, so it takes as long as on one worker. Payload is counted under the caller's
# purpose.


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
