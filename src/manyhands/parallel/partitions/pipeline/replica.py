"""The replica of a pipeline worker, through which a training strategy accesses that worker's stages.

A batch passes through the stages of all ranks along the pipeline axis, in micro-batches; the last stage broadcasts loss
and count. Every trainable parameter belongs to one rank (see `tied_weights`), so each rank of the axis has its own
flat buffers, which it synchronizes with the same stage of other replicas.

Payload per rank and step: activations forward and gradients backward at each stage boundary, counted as ``cut``.

*Guarantee*: loss and gradients are those of one worker with the same micro-batches, up to summation order.
"""

from __future__ import annotations

import functools
import time
import weakref
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import own_buffers, own_parameters
from manyhands.engine.blocks import NativeBlocks, find_blocks
from manyhands.engine.patches.stage_layers import start_stage_layers
from manyhands.engine.tape import find_unhooked_gradient
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.partitions.pipeline.evaluation import PipelineEvalModule, forward_through_stages
from manyhands.parallel.partitions.pipeline.runtime import Pipeline
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.replay import ReplayStage
from manyhands.parallel.partitions.pipeline.tied_weights import TiedWeights
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.passes import LastPassHook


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
