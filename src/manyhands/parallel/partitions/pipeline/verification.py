"""Checks a split into stages before any worker starts, by comparing the stages with the whole model on a few samples.

A stage that replays (see `replay`) repeats the forward's side effects, and would then silently train another model.
So here model and stages both process two micro-batches in training mode, from the same random numbers. Stages run as in
the runtime: on copies of their inputs, and backward from the gradients that come back. It takes two micro-batches,
because the first may not show a difference: a running mean that is 0 can be multiplied by anything.

*Guarantee*: a split that passes has, on these samples, the model's outputs, gradients (of the same parameters), buffers
and use of random numbers. The model itself is left as it was.
"""

import contextlib
import functools
import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from manyhands._internal.comparison import STRICT, is_close
from manyhands._internal.probe import probe
from manyhands._internal.tensor_trees import list_output_tensors, list_tensors
from manyhands._internal.torch_compat.operators import operator_name
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import BadInput
from manyhands.parallel.partitions.common.inspection import allow_meta_parameters, record_attribute_changes
from manyhands.parallel.partitions.pipeline.replica import raise_untrainable_stages
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.data_flow import OperatorWatcher
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, get_replay_layout
from manyhands.parallel.partitions.pipeline.splitting.stages import PipelineStages
from manyhands.parallel.partitions.pipeline.splitting.transcript import AbsentTensor
from manyhands.parallel.partitions.pipeline.stage_p2p import validate_stage_outputs
from manyhands.tasks.models.loss_counts import extract_loss

_NUM_PASSES = 2
_MAX_COMPARED_ELEMENTS = 4096  # compared in each gradient
_SEQUENTIAL_LOSSES = "A stage gets a copy of what the module before it returns, and nothing else."
_REPLAY_LOSSES = (
    "Every stage repeats the code around its modules and skips the modules of other stages, so that code must not "
    "count calls, draw Python's random numbers, or read attributes that those modules set."
)


def verify_stages(model: nn.Module, split: PipelineStages, schedule: PipelineSchedule, sample: Any) -> bool:
    """Raise `BadInput` unless every rank has something to train and the stages compute what ``model`` does.

    ``sample``: inputs of a micro-batch, or a `Handover` for stages that replay. Takes four passes on it.
    Returns whether the model's outputs are a tensor or a tuple of tensors.
    """
    for rank in range(schedule.ranks):
        own_stages = schedule.get_rank_stages(rank)
        if not any(p.requires_grad for s in own_stages for p in split.stages[s].parameters()):
            raise_untrainable_stages(own_stages)
    layout = get_replay_layout(split.stages)
    reference = model if layout is None else _WholeModel(model, returns_loss=layout.returns_loss)
    whole = _record_passes(model, [reference], sample)
    staged = _record_passes(model, split.stages, sample, split.first_modules)
    _reject_shared_buffers(model, split, whole)
    differing = _describe_differences(whole, staged)
    if layout is not None and schedule.stages > schedule.ranks:  # a worker's stages share its counters
        differing += [
            f"attribute {_join_name(key)} differs afterwards"
            for key, x in whole.attributes.items()
            if not isinstance(x, Tensor) and staged.attributes.get(key) != x
        ]
    # A model that differs from itself proves nothing.
    if differing and not _describe_differences(whole, _record_passes(model, [reference], sample)):
        raise BadInput(
            f"{type(model).__name__} split before {', '.join(split.first_modules[1:])} would not train like the whole "
            f"model. On a sample, {differing[0]}{f' (and {len(differing) - 1} more)' if len(differing) > 1 else ''}. "
            f"{_SEQUENTIAL_LOSSES if layout is None else _REPLAY_LOSSES} Move such code into a module that is not "
            "split, or split elsewhere (cut=)."
        )
    if layout is not None:
        _reject_stale_attributes(model, split, sample, whole.attributes)
    return whole.has_plain_outputs


def verify_operators(model: nn.Module, split: PipelineStages, sample: Handover) -> None:
    """Raise `BadInput` unless stages that replay run the same operators as ``model``, which is on the meta device.

    Without values, this compares the shapes, numbers and real tensors that each operator on a parameter's path gets.
    """
    logs: list[list[str]] = [[], []]
    for modules, log in zip(([_WholeModel(model, returns_loss=False)], split.stages), logs, strict=True):
        with (
            probe((model, modules)) as (twin, twins),
            torch.no_grad(),
            allow_meta_parameters(twin),
            OperatorWatcher(functools.partial(_log_meta_operator, log)),
        ):
            twin.train()
            value = sample
            with record_attribute_changes(twin) as changes, _label_errors(type(model).__name__):
                for module in twins:
                    value = module(value)
    for whole, staged in itertools.zip_longest(*logs, fillvalue="nothing"):
        if whole != staged:
            raise BadInput(
                f"{type(model).__name__} split before {', '.join(split.first_modules[1:])} would not train like the "
                f"whole model. On a sample, it computes {staged} instead of {whole}. {_REPLAY_LOSSES} Move such code "
                "into a module that is not split, or split elsewhere (cut=)."
            )
    _reject_stale_attributes(model, split, sample, changes)


def _reject_stale_attributes(
    model: nn.Module, split: PipelineStages, sample: Handover, changes: Mapping[tuple[str, str], Any]
) -> None:
    """Raise `BadInput` if a stage that replays reads one of the attributes in ``changes`` that only others change.

    Comparing results cannot show that, because the stages here share one model, and workers do not.
    """
    for stage, first_module in zip(split.stages, split.first_modules, strict=True) if changes else ():
        with probe((model, stage)) as (twin, twin_stage), torch.no_grad(), allow_meta_parameters(twin):
            twin.train()
            with record_attribute_changes(twin) as own:
                twin_stage(tree_map_only(Tensor, Tensor.clone, sample))
        with probe((model, stage)) as (twin, twin_stage), torch.no_grad(), allow_meta_parameters(twin):
            twin.train()
            stale = {key: x for key, x in changes.items() if key not in own}
            for key, x in stale.items():
                vars(twin.get_submodule(key[0]))[key[1]] = (
                    AbsentTensor.create(x.shape, x.dtype, x.device, _join_name(key))
                    if isinstance(x, Tensor)
                    else _AbsentNumber()
                )
            try:
                sample = twin_stage(sample)
            except Exception as e:
                names = [_join_name(key) for key in stale]
                raise BadInput(
                    f"{type(model).__name__} cannot be split before {', '.join(split.first_modules[1:])}: the stage "
                    f"from {first_module} reads the attribute {' or '.join(names[:3])}, which the forward changes only "
                    "on another worker. Return the value from its module, split elsewhere (cut=), or use --shard 3."
                ) from e


class _AbsentNumber:
    """Stands for a number that another stage has. Any comparison or arithmetic raises `TypeError`."""

    def _raise(self, *_: object) -> NoReturn:
        raise TypeError("another stage has this number")

    __bool__ = __eq__ = __hash__ = _raise


def _join_name(key: tuple[str, str]) -> str:
    return ".".join(key).removeprefix(".")


def _log_meta_operator(log: list[str], func: Any, args: Any, kwargs: Any, result: Any) -> None:
    """Describe an operator in ``log`` if it has an operand on the meta device, or moves one there."""
    if any(x.is_meta for x in list_tensors((args, result))):
        operands = tree_map_only(Tensor, lambda x: [*x.shape] if x.is_meta else x.sum().item(), (args, kwargs))
        log.append(f"{operator_name(func)}{operands[0]}{operands[1] or ''}")


class _WholeModel(nn.Module):
    """A whole model with the arguments and results of a chain of `ReplayStage` objects."""

    def __init__(self, model: nn.Module, *, returns_loss: bool) -> None:
        super().__init__()
        self.model = model
        self._returns_loss = returns_loss

    def forward(self, handover: Handover) -> Any:
        outputs = self.model(*tree_map_only(Tensor, Tensor.clone, handover.context.arguments))
        return extract_loss(outputs) if self._returns_loss else outputs


@dataclass(frozen=True)
class _PassResults:
    """The outputs, gradients, buffers and RNG states after trial forward and backward passes through a model."""

    outputs: list[Tensor]
    gradients: dict[str, Tensor | None]  # some of them, see `_sample_gradient`
    buffers: dict[str, Tensor]
    changed: list[str]  # names of the buffers that the passes changed
    random_states: tuple[Tensor, Any]
    has_plain_outputs: bool
    attributes: dict[tuple[str, str], Any]  # that the passes changed


def _record_passes(
    model: nn.Module, modules: Sequence[nn.Module], sample: Any, names: Sequence[str] = ("",)
) -> _PassResults:
    with probe((model, modules)) as (model, modules):
        for module in (model, *modules):
            module.train()
        before = {name: b.clone() for name, b in model.named_buffers()}
        with record_attribute_changes(model) as attributes:
            results = [_run_pass(model, modules, sample, names) for _ in range(_NUM_PASSES)]
        outputs = [x.detach() for x in list_output_tensors(results)]
        items = results[0] if type(results[0]) in (tuple, list) else [results[0]]
        is_plain = all(isinstance(x, Tensor) for x in items)
        buffers = {name: b.detach().clone() for name, b in model.named_buffers()}
        changed = [name for name, b in buffers.items() if not _is_close(b, before.get(name))]
        gradients = {name: None if p.grad is None else _sample_gradient(p.grad) for name, p in model.named_parameters()}
        random_states = torch.get_rng_state(), random.getstate()
        return _PassResults(outputs, gradients, buffers, changed, random_states, is_plain, attributes)


def _run_pass(model: nn.Module, modules: Sequence[nn.Module], sample: Any, names: Sequence[str]) -> Any:
    """Run forward and backward through a chain of modules, accumulating gradients; return the last one's outputs."""
    records: list[tuple[str, list[Tensor], list[Tensor]]] = []
    inputs = tree_map_only(Tensor, Tensor.clone, sample)
    leaves: list[Tensor] = []
    for index, (module, name) in enumerate(zip(modules, names, strict=True)):
        label = type(model).__name__ + (f", stage {index} from {name}," if len(modules) > 1 else "")
        with _label_errors(label):
            outputs = module(inputs)
        if index == len(modules) - 1:
            final_outputs = outputs
            records.append((label, leaves, list_output_tensors(outputs)))
            break
        sent = outputs.tensors if isinstance(outputs, Handover) else outputs
        records.append((label, leaves, validate_stage_outputs(sent, index, module)))
        copied = tree_map_only(Tensor, lambda x: x.detach().requires_grad_(x.requires_grad), outputs)
        inputs = tree_map_only(Tensor, Tensor.clone, copied)
        leaves = list_tensors(copied)
    results = records[-1][2]
    generator = torch.Generator().manual_seed(0)  # not ones: the sum of normalised outputs has no gradient
    gradients = [torch.randn(x.shape, generator=generator).to(x) for x in results if x.requires_grad]
    for label, leaves, outputs in reversed(records):
        roots = [x for x in outputs if x.requires_grad]
        with _label_errors(label):
            if roots:
                torch.autograd.backward(roots, gradients)
        gradients = [torch.zeros_like(x) if x.grad is None else x.grad for x in leaves if x.requires_grad]
    return final_outputs


@contextlib.contextmanager
def _label_errors(label: str) -> Iterator[None]:
    try:
        yield
    except Exception as e:
        raise BadInput(f"{label} on a sample failed: {type(e).__name__}: {e}") from e


def _sample_gradient(gradient: Tensor) -> Tensor:
    """Return the gradient's norm and a few thousand of its elements; a full copy would double the memory."""
    flat = gradient.flatten()
    return torch.cat([flat.norm()[None].to(flat), flat[:: -(-max(flat.numel(), 1) // _MAX_COMPARED_ELEMENTS)]])


def _describe_differences(whole: _PassResults, staged: _PassResults) -> list[str]:
    """Describe each difference between the results of the whole model and of its stages."""
    differences = []
    if len(whole.outputs) != len(staged.outputs) or not all(map(_is_close, whole.outputs, staged.outputs)):
        differences.append("its outputs differ")
    for name, gradient in whole.gradients.items():
        # A missing gradient equals zero here, because the runtime sends zeros in its place.
        a, b = (g if g is not None and g.count_nonzero() else None for g in (gradient, staged.gradients[name]))
        if (a is None) != (b is None):
            differences.append(f"{name} would {'not ' if b is None else ''}be trained")
        elif not _is_close(a, b):
            differences.append(f"the gradient of {name} differs")
    differences += [
        f"buffer {name} differs afterwards"
        for name, b in whole.buffers.items()
        if not _is_close(b, staged.buffers.get(name))
    ]
    if (
        not torch.equal(whole.random_states[0], staged.random_states[0])
        or whole.random_states[1] != staged.random_states[1]
    ):
        differences.append("it draws other random numbers")
    return differences


def _reject_shared_buffers(model: nn.Module, split: PipelineStages, results: _PassResults) -> None:
    """Raise `BadInput` if several stages use a buffer that the forward changes, since their copies would diverge."""
    for name in results.changed:
        buffer = model.get_buffer(name)
        users = [k for k, stage in enumerate(split.stages) if any(b is buffer for b in stage.buffers())]
        if len(users) > 1:
            raise BadInput(
                f"{type(model).__name__} cannot be split before {', '.join(split.first_modules[1:])}: the forward "
                f"changes buffer {name}, which stages {' and '.join(map(str, users))} use on different workers. Keep "
                "all modules that use it in one stage."
            )


def _is_close(a: Tensor | None, b: Tensor | None) -> bool:
    """Return whether two tensors are equal up to rounding."""
    if a is None or b is None:
        return a is b
    return a.dtype == b.dtype and is_close(b, a, STRICT)
