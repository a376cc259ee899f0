"""Arranges the traced layers of a meta model as a plan's stages: what each rank holds, sends and allocates.

Approximations: a stage begins at a whole layer, and receives that layer's arguments. Gradients of weights that are tied
across stages are not sent. Shards of ``shard=2`` and ``3`` are an equal part of every parameter.
"""

import functools
import itertools
import math
import operator
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import nn

from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.topology import Mesh
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.cut import LocalPartition, RankOutline
from manyhands.parallel.partitions.pipeline.options import parse_pipeline_options
from manyhands.parallel.partitions.pipeline.splitting.stages import balance_stages
from manyhands.parallel.partitions.tensor import parse_scheme
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.planning.prediction.large.layers import LayerPass, LayerTrace, LayerTracer
from manyhands.planning.prediction.memory.liveness import PassMemory
from manyhands.tasks.data import Splits
from manyhands.training.partitioning import make_workload
from manyhands.training.plan import Plan, ResolvedPlan, parse_strategy
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task


def is_on_meta(model: nn.Module) -> bool:
    """Return whether a model has parameters without values."""
    return next((p.is_meta for p in model.parameters()), False)


def supports_plan(plan: Plan) -> bool:
    """Return whether a plan can be laid out from traced layers; schemes that run their own passes cannot."""
    return not parse_strategy(plan.strategy).cut and parse_scheme(plan.tensor) is None


class PlanLayout:
    """The stages of ``plan`` for a meta ``model``, each a list of layers traced for one micro-batch."""

    def __init__(self, task: Task, plan: ResolvedPlan, model: nn.Module, splits: Splits) -> None:
        if not supports_plan(plan):
            raise BadInput(
                f"{plan.strategy} with tensor={plan.tensor or 'auto'}: this scheme can be predicted only by running "
                "it, and the model is too large for that. Use synchronous with tensor=auto, a pipeline or shard."
            )
        self.plan = plan
        self.model = model
        self.cut = build_cut(plan)
        self.workload = make_workload(task, splits.train)
        #: Samples of a worker's step, and how many micro-batches are not empty.
        self.rows = self.cut.max_local_batch_size(min(task.batch_size, len(splits.train)))
        self.micro_batches = min(self.cut.micro_batches, self.rows)
        self.samples = -(-self.rows // self.micro_batches)
        self.is_sharded = (plan.shard or 0) > 1 and plan.mesh["data"] > 1
        self._tracer = LayerTracer(task, model, splits.train, plan.mesh["tensor"], plan.tensor)
        self.stages = self._split(self._tracer.trace(self.samples, plan.precision))

    def _split(self, layers: list[LayerTrace]) -> list[list[LayerTrace]]:
        """Divide the layers at the modules that the plan names, or else into stages of equal FLOPs."""
        if self.plan.mesh["pipeline"] == 1 or self.cut.schedule is None:
            return [layers]
        count = self.cut.schedule.stages
        if count > len(layers):
            raise BadInput(f"{self.plan.mesh}: {count} stages need as many layers, and the model has {len(layers)}.")
        names = parse_pipeline_options(self.plan.pipeline).cut
        starts = [0, *(_find_layer(layers, name) for name in names or ())]
        if len(starts) != count or any(a >= b for a, b in itertools.pairwise(starts)):
            flops = {
                p: sum(op.flops for op in p.operators) for p in {p for x in layers for p in (x.forward, x.backward)}
            }
            starts = _balance_layers(tuple(flops[x.forward] + flops[x.backward] for x in layers), count)
        return [layers[lo:hi] for lo, hi in itertools.pairwise([*starts, len(layers)])]

    def get_rank_stages(self, rank: int) -> Sequence[int]:
        """Return the stages that ``rank`` holds."""
        return range(self.plan.mesh.coordinates(rank).get("pipeline", 0), len(self.stages), self.plan.mesh["pipeline"])

    # -- what ranks hold and send --------------------------------------------------------------------------------------

    def outline_ranks(self, ranks: Sequence[int]) -> Iterator[RankOutline]:
        """Yield what each rank holds and sends, as `Cut.outline_ranks` does."""
        mesh = self.plan.mesh
        parts: dict[tuple[int, int], tuple[nn.Module, dict[str, nn.Parameter], dict[str, Block], int]] = {}
        for rank in ranks:
            where = mesh.coordinates(rank)
            stages = tuple(self.get_rank_stages(rank))
            if (key := (where.get("tensor", 0), stages[0])) not in parts:
                parts[key] = self._outline_part(key[0], stages)
            part, whole, blocks, sent_B = parts[key]
            if self.is_sharded:
                blocks = {
                    n: _make_flat_block(p, where["data"], mesh["data"]) for n, p in whole.items() if self._is_split(p)
                }
            keeps_parameters = self.is_sharded and self.plan.shard == 2
            yield RankOutline(rank, part, LocalPartition(DataReplica, blocks, stages), sent_B, keeps_parameters)

    def _outline_part(
        self, position: int, stages: Sequence[int]
    ) -> tuple[nn.Module, dict[str, nn.Parameter], dict[str, Block], int]:
        shard = self._tracer.get_shard(position)
        names = {name for stage in stages for layer in self.stages[stage] for name in layer.parameters}
        whole = {name: p for name, p in shard.parameters.items() if name in names}
        held = whole
        if self.is_sharded:
            size = self.plan.mesh["data"]
            held = {name: _make_flat_shard(p, size) if self._is_split(p) else p for name, p in whole.items()}
        exchanges = sum(map(self.count_exchanges, stages), Counter[CommOperation]())
        sent_B = sum(compute_reference_bytes(op.name, op.payload_B, op.size) * n for op, n in exchanges.items())
        for stage in stages:
            sent_B += self.micro_batches * (self.get_hop_B(stage) + (self.stages[stage][0].gradients_B if stage else 0))
        return _NamedParameters(held), whole, shard.blocks, sent_B

    def _is_split(self, parameter: nn.Parameter) -> bool:
        return parameter.requires_grad or self.plan.shard == 3

    def get_hop_B(self, stage: int) -> int:
        """Return the bytes that a micro-batch sends from ``stage`` to the next."""
        return self.stages[stage + 1][0].inputs_B if stage + 1 < len(self.stages) else 0

    def is_recomputed(self, stage: int) -> bool:
        """Return whether ``stage`` repeats its forward passes; it does not if each backward follows at once."""
        schedule = self.cut.schedule
        if not self.plan.recompute or schedule is None:
            return False
        actions = schedule.rows[schedule.stage_rank(stage)]
        return any(
            a.kind == "F" and a.stage == stage and b != a._replace(kind="B") for a, b in itertools.pairwise(actions)
        )

    def count_exchanges(self, stage: int) -> Counter[CommOperation]:
        """Count the collectives that a rank runs inside ``stage`` in a step, among the ranks of their real group."""
        counts = Counter[CommOperation]()
        forwards = 2 if self.is_recomputed(stage) else 1
        for layer in self.stages[stage]:
            for record, times in ((layer.forward, forwards), (layer.backward, 1)):
                for operation, n in record.exchanges.items():
                    counts[operation] += n * times * self.micro_batches
        group = list_axis_ranks(self.plan.mesh, "tensor")
        placed = Counter({op._replace(ranks=group[:2] if op.name == "send" else group): n for op, n in counts.items()})
        return placed + self._count_shard_exchanges(stage)

    @functools.cached_property
    def _units_B(self) -> tuple[int, int]:
        return self.cut.estimate_gathered_B(self.model, self.workload)

    def _count_shard_exchanges(self, stage: int) -> Counter[CommOperation]:
        """Count the exchanges of `units.compute_step_traffic_B`, as if all units had the same size."""
        counts = Counter[CommOperation]()
        if not self.is_sharded:
            return counts
        parameters = self._tracer.get_shard().parameters
        names = {name for layer in self.stages[stage] for name in layer.parameters}
        total_B = sum(parameters[name].nbytes for name in names if self._is_split(parameters[name]))
        trained_B = sum(parameters[name].nbytes for name in names if parameters[name].requires_grad)
        largest_B, kept_B = self._units_B
        units = math.ceil((total_B - kept_B) / max(largest_B, 1))
        passes = self.cut.micro_batches
        group = list_axis_ranks(self.plan.mesh, "data")
        gathers = 1 if self.plan.shard == 2 else 2 * passes
        for name, times, moved_B in (("all_gather", gathers, total_B), ("reduce_scatter", passes, trained_B)):
            for size_B, n in (((total_B - kept_B) // max(units, 1), units * times), (kept_B, 1)):
                if size_B:
                    counts[CommOperation(name, size_B * moved_B // total_B, len(group), group, purpose="cut")] += n
        return counts

    # -- what they allocate --------------------------------------------------------------------------------------------

    def list_fullest_ranks(self) -> list[int]:
        """List the ranks of one pipeline that may need the most memory.

        Later ranks have no more micro-batches in flight, so they count only if they hold more than all before them.
        """
        parameters = self._tracer.get_shard().parameters
        fullest = []
        highest_B = [0, 0, 0]
        for rank in list_axis_ranks(self.plan.mesh, "pipeline"):
            layers = [layer for stage in self.get_rank_stages(rank) for layer in self.stages[stage]]
            sizes_B = (
                sum(parameters[name].nbytes for layer in layers for name in layer.parameters),
                sum(layer.forward.added_B for layer in layers),
                max(max(layer.forward.peak_B, layer.backward.peak_B) for layer in layers),
            )
            if any(map(operator.gt, sizes_B, highest_B)):
                fullest.append(rank)
            highest_B = list(map(max, sizes_B, highest_B))
        return fullest

    def summarize_memory(self) -> tuple[PassMemory, ...]:
        """Return the allocations of each stage, reduced to what it keeps for backward and the peaks of its passes."""
        by_stage = []
        for stage, layers in enumerate(self.stages):
            kept_B = max(sum(layer.forward.added_B for layer in layers), 0)
            forward_B = max(_compute_peak_B([layer.forward for layer in layers]) - kept_B, 0)
            backward_B = _compute_peak_B([layer.backward for layer in reversed(layers)])
            finished = [(name, 0) for layer in reversed(layers) for name in layer.parameters]
            is_last = stage + 1 == len(self.stages)
            records = {record for layer in layers for record in (layer.forward, layer.backward)}
            forward = [(0, kept_B), (1, forward_B), (1, -forward_B)]
            backward = [(2, backward_B), (2, -backward_B), (0, -kept_B)]
            by_stage.append(
                PassMemory(
                    forward=tuple(event for event in forward if event[1]),
                    backward=(*(event for event in backward if event[1]), *(finished if len(self.stages) == 1 else ())),
                    inputs_B=layers[0].inputs_B,
                    returned_B=0 if is_last else self.stages[stage + 1][0].gradients_B,
                    operators=frozenset(op.name for record in records for op in record.operators),
                )
            )
        return tuple(by_stage)


def list_axis_ranks(mesh: Mesh, axis: str) -> tuple[int, ...]:
    """Return the ranks that differ from rank 0 only along ``axis``.

    >>> list_axis_ranks(Mesh(pipeline=3, tensor=4), "pipeline")
    (0, 4, 8)
    """
    stride = math.prod(mesh[name] for name in itertools.takewhile(lambda name: name != axis, reversed(list(mesh))))
    return tuple(range(0, stride * mesh[axis], stride))


@functools.lru_cache(maxsize=256)
def _balance_layers(flops: tuple[int, ...], stages: int) -> list[int]:
    return balance_stages(flops, [1] * len(flops), stages)


def _find_layer(layers: Sequence[LayerTrace], module: str) -> int:
    """Return the index of the first layer that is, contains or lies inside ``module``; 0 if there is none."""
    paths = (f"{layer.name}." for layer in layers)
    return next((k for k, path in enumerate(paths) if path.startswith(f"{module}.") or module.startswith(path)), 0)


def _compute_peak_B(passes: Sequence[LayerPass]) -> int:
    starts_B = itertools.accumulate((record.added_B for record in passes), initial=0)
    return max(0, *(start_B + record.peak_B for start_B, record in zip(starts_B, passes, strict=False)))


def _make_flat_shard(parameter: nn.Parameter, size: int) -> nn.Parameter:
    return nn.Parameter(torch.empty(-(-parameter.numel() // size), dtype=parameter.dtype, device="meta"))


def _make_flat_block(parameter: nn.Parameter, position: int, size: int) -> Block:
    lo, hi = (k * parameter.numel() // size for k in (position, position + 1))
    return Block.from_flat_range(parameter, lo, hi, axis="data")


class _NamedParameters(nn.Module):
    """A module that only lists parameters, under names that may contain dots; repeated layers share their tensors."""

    def __init__(self, by_name: dict[str, nn.Parameter]) -> None:
        super().__init__()
        self._by_name = by_name

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        """Yield the names and parameters."""
        yield from self._by_name.items()
