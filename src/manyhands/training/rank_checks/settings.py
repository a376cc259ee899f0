"""Describe what a rank is about to train as named settings, and reject ranks whose settings or data differ.

Collectives match by order and size alone, so such ranks would abort inside the transport, or silently train replicas
that drift apart. All ranks see all descriptions, and raise the same `BadInput`.
"""

import contextlib
import functools
import logging
import numbers
import os
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple, NoReturn

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset, Subset, SubsetRandomSampler

from manyhands._internal.grammar import ParsedCall, parse_call
from manyhands._internal.model_names import parse_pretrained
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.launch.hash_seed import DEFAULT_HASH_SEED, HASH_SEED_VARIABLE
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.tasks.models.pretrained import get_report
from manyhands.training.checkpoints.host_folders import reject_together
from manyhands.training.plan import Plan
from manyhands.training.rank_checks.samples import find_data_difference, is_path
from manyhands.training.task import format_spec

log = logging.getLogger(__name__)

#: Differences that a message lists.
MAX_LISTED = 6
#: Fields of a plan that each host may choose by itself.
_HOST_FIELDS = ("threads", "fetchers", "allocator", "timeout_s")
#: Options of optimizers and schedules that do not affect the update rule.
_NEUTRAL_OPTIONS = ("params", "param_names", "foreach", "fused", "capturable", "verbose", "training")


class SpecSetting(NamedTuple):
    """A setting as text, with and without its path arguments; two ranks agree on it if either form is equal.

    Whether an argument is a path may depend on the host.
    """

    text: str
    without_paths: str


RankSettings = dict[str, str | SpecSetting]


def check_same_settings(settings: Mapping[str, str | SpecSetting], comm: Communicator, *, advice: str) -> None:
    """Raise `BadInput` on all ranks, with the differences and ``advice``, unless their settings match. Collective."""
    own = {name: SpecSetting(value, value) if isinstance(value, str) else value for name, value in settings.items()}
    with comm.count_as("control"):
        ranks = all_gather_json(own, comm)
    differences = list(_list_differences(ranks))
    if len(differences) > MAX_LISTED:
        differences[MAX_LISTED:] = [f"and {len(differences) - MAX_LISTED} more"]
    if differences:
        _reject("settings", differences, comm, advice)


def warn_of_hash_seeds(comm: Communicator) -> None:
    """Warn on rank 0 if an external launcher has started the ranks with different string hashes. Collective."""
    with comm.count_as("control"):
        hashes = all_gather_json(hash(HASH_SEED_VARIABLE), comm)
    if comm.rank == 0 and len(set(hashes)) > 1:
        log.warning(
            "the ranks order sets of strings differently, so a label map built from a set would differ between them. "
            "Start all with %s=%s",
            HASH_SEED_VARIABLE,
            DEFAULT_HASH_SEED,
        )


def check_same_samples(name: str, dataset: Any, comm: Communicator, *, advice: str) -> None:
    """Raise `BadInput` on all ranks if sampled items of their data sets differ. Collective.

    After the first step rank 0 only warns: the ranks can still communicate, and an error would discard their work.
    """
    with comm.count_as("control"):
        if (difference := find_data_difference(dataset, comm)) is None:
            return
        has_trained = any(all_gather_json(bool(comm.step), comm))
    if not has_trained:
        _reject("data", [f"{name}, {difference}"], comm, advice)
    if comm.rank == 0:
        log.warning("the ranks have different data: %s, %s. %s", name, difference, advice)


def _list_differences(ranks: Sequence[Mapping[str, Sequence[str]]]) -> Iterator[str]:
    """Yield a line for each setting that differs, with the first rank that differs from rank 0 in it."""
    absent = SpecSetting("none", "none")
    for name in dict.fromkeys(chain.from_iterable(ranks)):
        first, *others = (SpecSetting(*settings.get(name, absent)) for settings in ranks)
        for rank, other in enumerate(others, 1):
            if first.text != other.text and first.without_paths != other.without_paths:
                yield f"{name}: {first.text} on rank 0, {other.text} on rank {rank}"
                break


def _reject(what: str, differences: Sequence[str], comm: Communicator, advice: str) -> NoReturn:
    with reject_together(comm):
        raise BadInput("\n  ".join([f"The ranks have different {what}:", *differences]) + f"\n{advice}")


def describe_plan(plan: Plan, *, ignore: Collection[str] = ()) -> RankSettings:
    """Return, as text, the plan fields that ranks must agree on to communicate and train consistently."""
    return {name: str(value) for name, value in plan.as_table().items() if name not in (*_HOST_FIELDS, *ignore)}


def describe_spec(spec: Any) -> SpecSetting:
    """Format the spec of a task component (model, data, …) for comparison between ranks, where paths may differ."""
    text = format_spec(spec)
    if isinstance(spec, functools.partial):
        call = ParsedCall(format_spec(spec.func), spec.args, spec.keywords)
    elif (published := parse_pretrained(spec)) is not None:
        call = ParsedCall(published.library if os.path.isdir(published.name) else str(published), (), published.options)
    elif isinstance(spec, str):
        call = parse_call(spec)
    else:
        return SpecSetting(text, text)
    arguments = [*enumerate(call.args), *sorted(call.kwargs.items())]
    kept = [f"{key}={_format_value(value)}" for key, value in arguments if not is_path(value)]
    return SpecSetting(text, f"{call.name}({', '.join(kept)})")


def describe_model(name: str, model: nn.Module) -> RankSettings:
    """Return the names, shapes and dtypes of a model's tensors, and the options of its built-in torch layers."""
    settings: RankSettings = {}
    for kind, tensors in (("parameter", model.named_parameters()), ("buffer", model.named_buffers())):
        for key, tensor in tensors:
            shape = "lazy" if nn.parameter.is_lazy(tensor) else list(tensor.shape)
            frozen = ", frozen" if kind == "parameter" and not tensor.requires_grad else ""
            settings[f"{name}, {kind} {key}"] = f"{tensor.dtype} {shape}{frozen}".removeprefix("torch.")
    settings[f"{name}, order of tensors"] = f"checksum {zlib.crc32(' '.join(settings).encode()):08x}"
    if digest := get_report(model).base_digest:  # each rank reads these weights itself
        settings[f"{name}, weights below the adapter"] = f"checksum {digest[:16]}"
    for key, layer in model.named_modules():
        if type(layer).__module__.startswith("torch.nn.modules.") and not any(True for _ in layer.children()):
            settings[f"{name}, layer {key}".rstrip()] = f"{type(layer).__name__}({layer.extra_repr()})"
    return settings


def describe_optimizer(name: str, optimizer: Optimizer, *, with_options: bool = True) -> RankSettings:
    """Return an optimizer's class, and the size and options of each parameter group."""
    settings: RankSettings = {name + ", class": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        prefix = f"{name}, group {number}" if number else name
        shapes = [list(p.shape) for p in group["params"] if p.requires_grad]
        elements = sum(p.numel() for p in group["params"] if p.requires_grad)
        settings[f"{prefix}, parameters"] = f"{elements} (shapes {zlib.crc32(repr(shapes).encode()):08x})"
        if with_options:
            settings |= describe_options(prefix, group)
    return settings


def describe_options(name: str, options: Mapping[str, Any]) -> RankSettings:
    """Return the public entries of a parameter group, or of the attributes of a loss or a schedule."""
    return {
        f"{name}, {key}": _format_value(value)
        for key, value in options.items()
        if key not in _NEUTRAL_OPTIONS and not str(key).startswith("_")
    }


def describe_loader(name: str, loader: Any) -> RankSettings:
    """Return the lengths of a loader and of its data set, and how it selects and batches samples."""
    dataset = getattr(loader, "dataset", loader)
    settings: RankSettings = {}
    is_countable = dataset is not loader
    if isinstance(loader, DataLoader):
        batches = loader if loader.batch_size is not None else loader.batch_sampler
        for option in ("batch_size", "drop_last"):
            settings[f"{name}, {option}"] = _format_value(getattr(batches, option, None))
        settings[f"{name}, sampler"] = type(getattr(batches, "sampler", loader.sampler)).__name__
        # A batch sampler of the user's may draw random numbers to count its batches.
        is_countable = loader.batch_size is not None and not isinstance(dataset, IterableDataset)
    for what, sized in [("samples", dataset), *([("batches", loader)] if is_countable else [])]:
        with contextlib.suppress(TypeError, NotImplementedError):  # it has no length
            settings[f"{name}, number of {what}"] = str(len(sized))
    for what, part in (("subset", dataset), ("sampler's subset", getattr(loader, "sampler", None))):
        if isinstance(part, Subset | SubsetRandomSampler):
            indices = np.asarray(part.indices)
            if indices.dtype.kind in "iu":
                settings[f"{name}, {what}"] = f"checksum {zlib.crc32(indices.astype(np.int64).tobytes()):08x}"
    return settings


def _format_value(value: Any) -> str:
    """Return a plain value as text, and the type of anything else, whose ``repr`` may differ between processes."""
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, list | tuple):
        return f"({', '.join(map(_format_value, value))})"
    if isinstance(value, numbers.Real) and not isinstance(value, numbers.Integral):
        return f"{float(value):.12g}"  # hosts may round a computed option differently
    return (
        str(value) if value is None or isinstance(value, str | numbers.Integral | ParsedCall) else type(value).__name__
    )
