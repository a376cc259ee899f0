"""Decide in the launcher whether a run keeps its model in parts only, and check the plan without holding the model."""

import contextlib
import functools
import gc
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from manyhands._internal import number_checks
from manyhands._internal.host.process_memory import trim_heap
from manyhands._internal.model_names import parse_pretrained
from manyhands._internal.probe import copy_model
from manyhands._internal.torch_compat.modes import EagerDispatchMode
from manyhands._internal.torch_compat.operators import returns_views, written_arguments
from manyhands.api.plans.model_size import check_workers_fit
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.tasks.user_objects import build_within_limits, build_without_values, count_parameters_B
from manyhands.communication import get_transport
from manyhands.launch import environment
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.tasks import models
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.models.deferred.initial import InitialValues, share_zeros
from manyhands.tasks.models.deferred.tensor import RecordingFailed, build_deferred, materialize_parameters
from manyhands.tasks.models.factory import ModelFactory, copy_to_meta
from manyhands.tasks.optim import optimizers
from manyhands.training.checkpoints.whole_model import take_local_shard
from manyhands.training.partitioning import WHOLE_MODEL_NOTE, make_workload
from manyhands.training.plan.partitioning import build_cut

#: A smaller model takes less memory than the interpreter with torch.
LARGE_MODEL_B = 2**28


class _LimitReached(BaseException):
    """Stops a factory; it is no `Exception`, which the factory might catch."""


class _AllocationLimit(EagerDispatchMode):
    """Raises `_LimitReached` once this thread has created tensors of a quarter of `LARGE_MODEL_B`, on any device."""

    total_B = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and not (returns_views(func) or written_arguments(func, args, kwargs or {})):
            self.total_B += result.numel() * result.element_size()
        if 4 * self.total_B >= LARGE_MODEL_B:
            raise _LimitReached
        return result


@dataclass(frozen=True)
class BuiltModel:
    """A ``decision`` with its model and data."""

    decision: PlanResolver
    #: Whether no process will hold the whole model.
    in_parts: bool = False
    #: Why a model that the plan partitions has been built whole.
    problem: str = ""


def build_model(unbuilt: PlanResolver, data_dir: str | None) -> BuiltModel:
    """Load the data and build the model, with deferred parameters if it is large and the plan partitions them."""
    task, plan, in_parts, problem = unbuilt.task, unbuilt.plan, False, ""

    def build(spec: str | ModelFactory | nn.Module, **shapes: Any) -> nn.Module:
        nonlocal in_parts, problem

        def build_whole() -> nn.Module:
            with SeededScope(task.seed):  # as in the workers, since what a closure holds cannot be copied from them
                return build_within_limits(spec, **shapes)

        splits_parameters = build_cut(plan).is_partitioned and plan.shard != 2
        if isinstance(spec, nn.Module) or not (
            splits_parameters and get_transport(plan.transport).has_process_per_worker()
        ):
            return build_whole()
        with contextlib.suppress(_LimitReached):
            with _AllocationLimit():
                model = build_whole()
            if count_parameters_B(model) < LARGE_MODEL_B:
                return model
            del model  # other threads have created its tensors
        gc.collect()
        trim_heap()
        if isinstance(spec, str) and (":" not in spec or parse_pretrained(spec) is not None):
            check_workers_fit(task, plan, build_without_values(spec, **shapes))  # recording takes long
        try:
            with SeededScope(task.seed):
                model = build_deferred(functools.partial(models.build, spec, **shapes))
        except RecordingFailed as e:
            problem = str(e)
        if problem:
            return build_whole()
        in_parts = count_parameters_B(model) >= LARGE_MODEL_B
        return model if in_parts else materialize_parameters(model)

    decision = unbuilt.copy_with()
    decision.build(data_dir, builder=build)
    return BuiltModel(decision, in_parts, problem)


def complete_plan(built: BuiltModel, *, launched: bool) -> BuiltModel:
    """Return what `PlanResolver.complete` makes of it. If the run stays in parts, that has a model without values.

    Otherwise the model gets its values, and a note says why. ``launched``: by an external launcher.
    """
    decision, model, problem = built.decision, built.decision.model, built.problem
    if built.in_parts:
        check_workers_fit(decision.task, decision.plan, copy_to_meta(model))  # not a reason to fall back
        try:
            return BuiltModel(_complete_without_values(decision, launched=launched), in_parts=True)
        except Exception as e:  # whatever a model or a partition raises without values
            room_B = min(environment.get_memory_B() or number_checks.MAX_INTEGER, number_checks.read_process_memory_B())
            if 2 * count_parameters_B(model) > room_B:
                raise
            reason = f"{type(e).__name__}: {e}".partition("\n")[0]
            problem = str(e) if isinstance(e, RecordingFailed) else f"partitioning needs its values ({reason})"
            try:
                materialize_parameters(model)
            except RuntimeError, MemoryError:
                raise e from None
    note = WHOLE_MODEL_NOTE + problem if problem and count_parameters_B(model) >= LARGE_MODEL_B else ""
    return BuiltModel(decision.copy_completed(launched=launched).with_notes(note), problem=problem)


def _complete_without_values(built: PlanResolver, *, launched: bool) -> PlanResolver:
    initial = InitialValues(built.model)
    if built.plan.precision == "flexpoint":
        raise RecordingFailed("precision=flexpoint reads its values")
    planned = on_meta = copy_to_meta(built.model)
    if built.plan.shard == 3:
        if optimizers.build(built.task.optimizer, on_meta).state:
            raise RecordingFailed("the optimizer creates its state before the parameters are sharded")
        planned = copy_to_meta(built.model)
        share_zeros(planned, "cpu")
    decision = built.copy_with(model=planned).copy_completed(launched=launched)
    cut, whole = build_cut(decision.plan), on_meta.state_dict()
    for rank in {0, decision.plan.workers - 1}:
        part, comm = copy_model(on_meta), MockCommunicator.from_mesh(decision.plan.mesh, rank)
        blocks = cut.divide(part, make_workload(decision.task, decision.splits.train), comm).blocks
        for name, p in part.named_parameters():
            if name not in initial or take_local_shard(whole[name], name, blocks).shape != p.shape:
                raise RecordingFailed(f"the partition does not describe its part of {name}")
        if any(buffer.is_meta for buffer in part.buffers()):
            raise RecordingFailed("the partition computes buffers from parameters")
    return decision
