"""Build the model and data that the user described, and attribute errors to the user's code where it raised them."""

import contextlib
import dataclasses
import functools
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy

from manyhands._internal.model_names import parse_pretrained
from manyhands._internal.number_checks import MAX_PARAMETER_TENSORS, check_memory
from manyhands._internal.probe import probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import BadInput, FactoryFailed, ManyhandsError
from manyhands.launch import environment
from manyhands.launch.supervision.failures import format_user_traceback
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.tasks import models
from manyhands.tasks.data import Splits
from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.data.user_files.known import OTHER_INPUTS
from manyhands.tasks.models.factory import (
    ModelFactory,
    adapt_to_data,
    build_on_meta,
    has_parameter_values,
    is_building_on_meta,
)
from manyhands.tasks.models.pretrained import SpecWithSample, attach_sample
from manyhands.training.run import DataSeed
from manyhands.training.task import Task, format_spec

#: A model is counted and predicted on the meta device from this size. Smaller ones are spared its imports.
DRY_RUN_FROM_B = 2**28
#: The size is checked when it has grown by this much, since each check asks the system.
CHECK_EVERY_B = 2**20


@contextlib.contextmanager
def wrap_user_errors(what: str, spec: object) -> Iterator[None]:
    """Re-raise errors from user code as `FactoryFailed` for ``spec``, and failed allocations as `BadInput`."""
    try:
        yield
    except ManyhandsError:
        raise
    except Exception as e:
        if _is_out_of_memory(e):
            reason = str(e).rpartition("DefaultCPUAllocator: ")[2] or type(e).__name__
            raise BadInput(f"{what} {format_spec(spec)} does not fit into memory: {reason}. Use a smaller one.") from e
        raise FactoryFailed(f"{what} {format_spec(spec)}", f"{type(e).__name__}: {e}", format_user_traceback(e)) from e


def _is_out_of_memory(error: Exception) -> bool:
    """Return whether an allocation failed. torch's CPU allocator has no exception class, so check the message."""
    messages = ("DefaultCPUAllocator", "Storage size calculation overflowed")
    by_torch = isinstance(error, RuntimeError) and any(message in str(error) for message in messages)
    return by_torch or isinstance(error, MemoryError)


def build_model_and_data(
    task: Task, data_dir: Path | None, builder: Callable[..., nn.Module] | None = None, *, data_seed: DataSeed = "task"
) -> tuple[torch.nn.Module, Splits]:
    """Build the model and load the data in this process, to find bad data or a bad factory before anything is started.

    The model will hold the result. torch's random generator is left as it was. ``builder`` replaces
    `build_within_limits`.
    """
    from manyhands.tasks import data
    from manyhands.tasks.data.loading import reopen_data

    seed = task.seed if data_seed == "task" else data_seed
    with torch.random.fork_rng(devices=[]):
        with wrap_user_errors("data", task.data):
            # The workers' own data set stays unopened.
            splits = data.load(reopen_data(task.data), folder=data_dir, seed=seed)
        task = task.with_default_loss(splits.loss)
        with wrap_user_errors("model", task.model), _explain_other_inputs(splits):
            spec = attach_sample(task.model, splits, loss=task.loss)
            model = (builder or build_within_limits)(spec, inputs=splits.inputs, classes=splits.classes)
            adapt_to_data(model, splits, loss=task.loss, name=format_spec(task.model))
        if isinstance(spec, SpecWithSample) and has_parameter_values(model):
            _check_sample_fits(model, spec, splits.train.rows(torch.tensor([0])), task.loss)
        return model, splits


@contextlib.contextmanager
def _explain_other_inputs(splits: Splits) -> Iterator[None]:
    """Name the columns that are the reason if an export's weights do not fit."""
    try:
        yield
    except BadInput as e:
        for note in (note for note in splits.differences if note.startswith(OTHER_INPUTS)):
            raise BadInput(
                f"data {splits.name}: {note}. Leave out exported=False and add any lacking column, even empty, or "
                f"train a new model. ({e})"
            ) from None
        raise


def _check_sample_fits(model: nn.Module, spec: str, sample: tuple[Any, Any], loss: object) -> None:
    """Raise `BadInput` if a published model cannot process its sample, such as a text beyond its context length."""
    try:
        with probe(model) as twin, torch.no_grad():
            twin.eval()(*get_model_arguments(*sample, loss))
    except Exception as e:
        shapes = ", ".join(str(tuple(x.shape[1:])) for x in list_tensors(sample[0]))
        raise BadInput(
            f"model {spec} does not take the data's samples, of shape {shapes}: {type(e).__name__}: {e}. Texts must "
            "fit its vocabulary and context length, and images its size and channels."
        ) from e
    model.train()


class LargeModelError(Exception):
    """Raised to stop building a model once its parameters reach a given size."""


def build_within_limits(
    spec: str | ModelFactory | nn.Module,
    *,
    inputs: tuple[int, ...] | None,
    classes: int | None = None,
    stop_at_B: int | None = None,
) -> nn.Module:
    """Build a model as `models.build` does; raise `BadInput` as soon as it exceeds the memory or tensor count limit.

    torch's layers register a parameter before they initialize it, and untouched memory is not resident. So a hook on
    the registration sees the size in time. A published model, and a built-in one that turns out large, is first counted
    on the meta device; the user's factory is not, since it may load or cache tensors. Raises `LargeModelError` if the
    parameters reach ``stop_at_B`` bytes.
    """
    name = format_spec(spec)

    def build(limit_B: int | None) -> nn.Module:
        def check(size_B: int) -> None:
            if limit_B is not None and size_B >= limit_B:
                raise LargeModelError
            _check_whole_model_fits(name, size_B)

        with _count_parameters(name, check):
            return models.build(spec, inputs=inputs, classes=classes)

    if _is_built_in(spec):
        generator = torch.get_rng_state()
        with contextlib.suppress(LargeModelError):
            return build(min(DRY_RUN_FROM_B, stop_at_B or DRY_RUN_FROM_B))
        torch.set_rng_state(generator)
    if _is_built_in(spec) or parse_pretrained(spec) is not None:
        size_B = count_parameters_B(build_without_values(spec, inputs=inputs, classes=classes))
        if stop_at_B is not None and size_B >= stop_at_B:
            raise LargeModelError
        _check_whole_model_fits(name, size_B)
    return build(stop_at_B)


def build_without_values(
    spec: str | ModelFactory | nn.Module, *, inputs: tuple[int, ...] | None, classes: int | None
) -> nn.Module:
    """Build a model as `build_on_meta` does, within the limits of `build_within_limits` if it does need values."""
    name = format_spec(spec)

    def build() -> nn.Module:
        # On the meta device not even address space is taken, but buffers are meta too, which calls for a second build.
        device = torch.device("meta") if _is_built_in(spec) and is_building_on_meta() else contextlib.nullcontext()
        with _count_parameters(name, functools.partial(_check_whole_model_fits, name)), device:
            return models.build(spec, inputs=inputs, classes=classes)

    return build_on_meta(build)


def _is_built_in(spec: object) -> bool:
    return isinstance(spec, str) and ":" not in spec


def _check_whole_model_fits(name: str, size_B: int) -> None:
    advice = "Use a smaller model, or divide it among machines: `manyhands search --cluster` finds a plan."
    check_memory(f"model {name}: its parameters", size_B, advice, memory_B=environment.get_memory_B())


def count_parameters_B(model: nn.Module) -> int:
    """Return the bytes of a model's parameters; lazy ones have none yet."""
    return sum(0 if isinstance(p, nn.UninitializedParameter) else p.nbytes for p in model.parameters())


@contextlib.contextmanager
def _count_parameters(name: str, on_growth: Callable[[int], None]) -> Iterator[None]:
    """In the block, pass ``on_growth`` the total bytes of live parameters that this thread gives memory."""
    thread = threading.get_ident()
    finalizers: dict[int, weakref.finalize[[int, int], nn.Parameter]] = {}
    total_B = reported_B = 0

    def forget(key: int, size_B: int) -> None:
        nonlocal total_B
        total_B -= size_B
        del finalizers[key]

    def count(module: nn.Module, key: str, parameter: nn.Parameter) -> None:
        nonlocal total_B, reported_B
        if threading.get_ident() != thread or id(parameter) in finalizers or is_lazy(parameter):
            return
        size_B = parameter.numel() * parameter.element_size() if parameter.is_cpu else 0
        finalizers[id(parameter)] = weakref.finalize(parameter, forget, id(parameter), size_B)
        total_B += size_B
        if len(finalizers) > MAX_PARAMETER_TENSORS:
            raise BadInput(
                f"model {name} has more than {MAX_PARAMETER_TENSORS:,} parameter tensors, which is the limit. Use "
                "fewer layers."
            )
        if total_B - reported_B >= CHECK_EVERY_B:
            reported_B = total_B
            on_growth(total_B)

    handle = register_module_parameter_registration_hook(count)
    try:
        yield
    finally:
        handle.remove()
        for finalizer in list(finalizers.values()):
            finalizer.detach()


def adopt_loader_batch_size(task: Task, splits: Splits) -> Task:
    """Return the task with the global batch of its `DataLoader`, if it has one.

    Rejects a different ``batch_size`` in the task, and samples without a target if the task has a loss.
    """
    is_user_data = isinstance(splits.train, CollatedDataset | SampleStream) and splits.inputs is None
    if task.loss is not None and is_user_data and splits.train.rows(torch.tensor([0]))[1] is None:
        raise BadInput(
            f"data {splits.name} gives mappings without a target, and loss={format_spec(task.loss)} needs one. If the "
            "model returns its own loss, use loss=None (--loss none); else make each sample a pair (inputs, target)."
        )
    size = splits.train.batch_size if isinstance(splits.train, LoaderDataset | SampleStream) else None
    if size is None or size == task.batch_size:
        return task
    if task.batch_size != Task(model=task.model).batch_size:
        raise BadInput(
            f"batch_size={task.batch_size} with a DataLoader whose batches have {size} samples: the DataLoader's batch "
            "is the global one, which is divided among the workers. Leave batch_size out, or make the DataLoader with "
            f"batch_size={task.batch_size}."
        )
    return dataclasses.replace(task, batch_size=size)
