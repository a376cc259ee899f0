"""Supports a user's loop on workers that each hold a shard of the model, or update a slice of it.

The loop's ``state_dict`` and ``load_state_dict`` still see whole tensors, and clipping sees the norm of all parts.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.arguments import are_defaults
from manyhands._internal.patching import wrap_method, wrap_module_call
from manyhands._internal.probe import preserve_generators
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.errors import BadInput
from manyhands.parallel.partitions.cut import Workload
from manyhands.parallel.replica.updates.slice_update import flatten_in_memory_order, get_dense_strides
from manyhands.parallel.strategies.common.step_sync import all_gather_rows
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.scripts.user_loop.loading.batch_shares import count_rows, take_rows
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.torch_hooks import NormFn
from manyhands.tasks.models.hooks import remove_unpack_hook, unpack_inputs
from manyhands.training.checkpoints import run_state
from manyhands.training.checkpoints.whole_model import gather_state_dict, take_local_shard
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.plan.partitioning import build_cut


@dataclass
class _ExampleDataset:
    """The samples of one batch, with which the model is traced for partitioning."""

    inputs: Any
    count: int

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int, /) -> tuple[Any, Any]:
        return take_rows(self.inputs, slice(index, index + 1), self.count), None

    def rows(self, indices: Tensor) -> tuple[Any, Any]:
        """Return as many of the first samples as there are ``indices``."""
        return take_rows(self.inputs, slice(len(indices)), self.count), None


def build_driver(
    model: nn.Module, optimizer: torch.optim.Optimizer, example: Any, coordinator: Coordinator
) -> OptimizerDriver:
    """Partition ``model`` in place as planned, and point the optimizer at this worker's shard. Collective."""
    plan, comm = coordinator.plan, coordinator.comm
    eager = type(plan)(**{**vars(plan), "engine": "eager", "micro_batches": 1})
    cut, workload = build_cut(eager), Workload(_ExampleDataset(None, 1), 1, None, nn.Identity(), "sgd")
    if not cut.is_partitioned:
        return OptimizerDriver(model, optimizer, cut.divide(model, workload, comm).replica, plan.strategy, comm)
    samples = count_rows(example)
    workload = Workload(_ExampleDataset(example, samples), samples, None, nn.Identity(), "sgd")
    names = {p: name for name, p in model.named_parameters()}
    unpack_inputs(model, workload.sample[0], None, loss=workload.loss)
    try:
        with preserve_generators():
            cut = build_cut(type(plan)(**{**vars(eager), **cut.fit(model, workload, [])}))
            division = cut.divide(model, workload, comm)
        parts = dict(model.named_parameters())
        for group in optimizer.param_groups:
            for i, whole in enumerate(group["params"]):
                if whole in names and (own := parts[names[whole]]) is not whole:
                    group["params"][i] = own
                    for key, value in optimizer.state.pop(whole, {}).items():
                        is_sharded = _has_shape(value, whole.shape)
                        optimizer.state[own][key] = (
                            take_local_shard(value, names[whole], division.blocks) if is_sharded else value
                        )
        make_replica = division.replica
        if plan.shard == 3:  # the loop may call frozen modules by themselves, or unfreeze them
            make_replica = functools.partial(make_replica, shards_frozen=False)
        return OptimizerDriver(model, optimizer, make_replica, plan.strategy, comm)
    except TypeError as e:
        raise BadInput(
            f"{cut} calls the model once to see its layers, and that failed: {e}. Give the model's arguments for one "
            "batch: worker.prepare(…, example=x), with a tuple or dict for several."
        ) from e
    finally:
        remove_unpack_hook(model)


def _has_shape(value: Any, shape: Sequence[int]) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0 and tuple(value.shape) == tuple(shape)


# -- gradients ---------------------------------------------------------------------------------------------------------


def gather_gradients(learner: OptimizerDriver) -> None:
    """All-gather gradients of which each worker holds only its reduced slice. Collective."""
    learner.gradients.collect()
    with learner.comm.count_as("control"):
        for piece in learner.inner.pieces:
            learner.comm.get_axis_group(piece.replicated_over).all_gather(piece.grad).wait()


def gather_shard_norms(learner: OptimizerDriver, gradients: Sequence[Tensor], norm: NormFn) -> list[Tensor]:
    """Replace the optimizer's sharded gradients in a list by one tensor of all workers' shard norms, so that the list
    has the global norm for clipping. Collective.
    """
    comm, inner, requested = learner.comm, learner.inner, set(map(id, gradients))
    parts = []
    for piece, spans in zip(inner.pieces, inner.spans, strict=True):
        holders = comm.get_axis_group(piece.replicated_over)
        bounds = compute_slice_bounds(piece.grad.numel(), holders.size)[holders.rank]
        for span in spans:
            start, stop = span.intersect(*bounds)
            if span.name in inner.blocks:  # copied elements count only on the rank that owns them
                stop = min(stop, span.start + inner.blocks[span.name].owned_numel)
            if start < stop and id(span.parameter.grad) in requested:
                parts.append(piece.grad[start:stop])
    own = norm(parts).to("cpu", torch.float64)
    like = norm([inner.pieces[0].grad.new_zeros(1)])  # has the requested dtype, also on a worker without parts
    with comm.count_as("control"):
        norms = all_gather_rows(own.reshape(1), comm).flatten().to(like)
    return [*(gradient for gradient in gradients if id(gradient) not in learner.gradients.index), norms]


# -- whole tensors for the loop ----------------------------------------------------------------------------------------


@contextlib.contextmanager
def expose_whole_model(learner: OptimizerDriver, coordinator: Coordinator, names: Sequence[str]) -> Iterator[None]:
    """Patch a partitioned model so that its calls are checked to be collective and its ``state_dict`` is complete."""
    model, inner, comm = learner.model, learner.inner, learner.comm

    def forward(call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        trains = torch.is_grad_enabled()
        coordinator.announce(Event.FORWARD, trains)
        if learner.sharded is None:
            return call(*args, **kwargs)
        learner.end_passes()
        if not trains:
            return call(*args, **kwargs)
        coordinator.before_forward(learner)
        return learner.sharded.forward_pass(lambda: call(*args, **kwargs))

    def gather_state(*_: object) -> dict[str, Tensor]:
        learner.end_passes()
        own = type(model).state_dict(model)
        whole: dict[str, Tensor] = broadcast_value(comm, gather_state_dict(own, inner.blocks, names, comm))
        return whole

    def state_dict(
        plain: Callable[..., Any], *, destination: Any = None, prefix: str = "", keep_vars: bool = False, **kwargs: Any
    ) -> Any:
        _require_defaults(plain, (), kwargs)
        coordinator.announce(Event.MODEL_STATE)
        result = {} if destination is None else destination
        result.update({prefix + name: value for name, value in gather_state().items()})
        return result

    def load_state_dict(load: Callable[..., Any], state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        coordinator.announce(Event.LOAD_MODEL_STATE)
        learner.end_passes()
        own = {name: take_local_shard(value, name, inner.blocks) for name, value in state_dict.items()}
        return load({k: v for k, v in type(model).state_dict(model).items() if k not in names} | own, *args, **kwargs)

    coordinator.idle_handlers[Event.MODEL_STATE] = gather_state
    with (
        wrap_module_call(model, forward),
        wrap_method(model, "state_dict", state_dict),
        wrap_method(model, "load_state_dict", load_state_dict),
    ):
        yield
    vars(model).update({"state_dict": _raise_after_close, CALL_OVERRIDE: _raise_after_close})


def _require_defaults(method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Reject unknown arguments of a method that torch cannot run, because no worker has the whole state."""
    if not are_defaults(method, args, kwargs):
        raise BadInput(
            f"{method.__name__}() with {', '.join(kwargs) or 'further arguments'}: the state is partitioned over the "
            "workers, and manyhands does not know these arguments. Leave them out, or use a plan without partitions."
        )


def _raise_after_close(*_: object, **__: object) -> None:
    raise BadInput(
        "The model is used after its worker has closed, but each worker holds only a part of it. Take "
        "model.state_dict() before, and load that into a new model."
    )


@contextlib.contextmanager
def expose_whole_optimizer(learner: OptimizerDriver, coordinator: Coordinator) -> Iterator[None]:
    """Patch an optimizer with sharded state so that its ``state_dict`` is that of a single process."""
    optimizer, replica, blocks = learner.optimizer, learner.replica, learner.inner.blocks
    position = {p: i for i, p in enumerate(p for group in optimizer.param_groups for p in group["params"])}
    spans = {span.name: span for span in learner.gradients.spans}

    def whole_like(name: str) -> Tensor:
        if name in blocks:
            return blocks[name].whole_like()
        return torch.empty_strided(spans[name].parameter.shape, get_dense_strides(spans[name].parameter), device="meta")

    def gather_state(index: int, *_: object) -> Any:
        other = coordinator.learners[index]
        other.end_passes()
        return broadcast_value(other.comm, run_state.gather_optimizer_state(other.worker.replica, other.comm))

    def state_dict(plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        _require_defaults(plain, args, kwargs)
        index, state = coordinator.learners.index(learner), dict[int, dict[str, Tensor]]()
        coordinator.announce(Event.OPTIMIZER_STATE, index)
        for name, key, values in gather_state(index):
            like = whole_like(name)
            if key != "used":
                value = values.as_strided(like.shape, like.stride()) if values.dim() else values
                state.setdefault(position[spans[name].parameter], {})[key] = value.clone()
        return plain() | {"state": state}

    def load_state_dict(load: Callable[..., None], state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
        _require_defaults(load, args, kwargs)
        load({**state_dict, "state": {}})
        whole = [
            [name, key, flatten_in_memory_order(value, whole_like(name)) if value.dim() else value]
            for name, span in spans.items()
            for key, value in state_dict["state"].get(position[span.parameter], {}).items()
            if isinstance(value, Tensor)
        ]
        replica.load_optimizer_state(run_state.shard_optimizer_state(whole, blocks))

    coordinator.idle_handlers[Event.OPTIMIZER_STATE] = gather_state
    with (
        wrap_method(optimizer, "state_dict", state_dict),
        wrap_method(optimizer, "load_state_dict", load_state_dict),
    ):
        yield
