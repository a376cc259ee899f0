"""Load training and test sets (`Splits`) from a data set's name, a file, a factory function, or in-memory objects.

A user's factory may return `Splits`, ``(train, test)`` data sets, a single data set without a test set, or tensors
``(x, y)``. A data set is anything with ``__len__`` and ``__getitem__`` whose items are ``(inputs, target)``, an
iterable of such items, or a `torch.utils.data.DataLoader` over either.
"""

import contextlib
import dataclasses
import functools
import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from manyhands._internal.factories import call_factory
from manyhands._internal.grammar import parse_call
from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands._internal.tensor_trees import map_leaves
from manyhands.errors import BadInput, UnknownName
from manyhands.tasks.data import datasets
from manyhands.tasks.data.built_in import mnist
from manyhands.tasks.data.built_in.digits import NUM_TRAIN_SAMPLES, digits
from manyhands.tasks.data.dataset import Arrays, CollatedDataset, Dataset, Splits, has_rows
from manyhands.tasks.data.loaders import data_loader
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.open_handles import copy_dataset
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.data.sequences import PaddingCollator, find_class_names, is_arrow_dataset, is_tokenized
from manyhands.tasks.data.stream import UNKNOWN_LENGTH, GeneratorDataset, SampleStream
from manyhands.tasks.data.user_files.spec import FILE_SPEC, parse_file_spec

log = logging.getLogger(__name__)

#: Samples that are in memory at once while their labels are counted.
_LABELS_PER_READ = 256

DataSpec = str | os.PathLike[str] | Callable[..., Any] | Splits | tuple[Any, Any] | Dataset

_ACCEPTED_FORMS = (
    "What works: manyhands.data.Splits; (train, test), each a data set of (inputs, target) items; one such data set, "
    "or a DataLoader over it; or tensors (x, y)."
)


class PreloadedSpec(str):
    """A data set specification string that carries its loaded samples, so that `load` need not read the files again.

    Workers get the samples as they get live data, and a run still stores the text.
    """

    splits: Splits

    @classmethod
    def attach(cls, spec: str, splits: Splits) -> PreloadedSpec:
        """Return ``spec`` with its loaded samples."""
        preloaded = cls(spec)
        preloaded.splits = splits
        return preloaded


def preload(spec: str, *, folder: Path | None = None) -> str:
    """Load MNIST, Fashion-MNIST or ``auto`` once for several training runs; return any other ``spec`` unchanged."""
    if spec.partition("(")[0] not in ("auto", "mnist", "fashion_mnist"):
        return spec
    return PreloadedSpec.attach(spec, load(spec, folder=folder))


def load(spec: DataSpec, *, folder: Path | None = None, seed: int | None = None) -> Splits:
    """Load training and test sets from a specification string, a factory function, tensors or torch data sets.

        load("mnist(limit=6000)")
        load("auto")                      # MNIST if its files are available, else the embedded digits
        load("table.csv")                 # or file('table.csv', target_column='price'); see `FileOptions`
        load((x, y))                      # tensors in memory, no test set
        load((train_set, test_set))       # any map-style torch data sets

    ``folder`` (``--data-dir``) is passed to factories that accept it. With ``seed``, a factory draws from the global
    generators of torch, Python and NumPy as if they had that seed, and leaves them unchanged.
    """
    if isinstance(spec, PreloadedSpec):
        return spec.splits
    is_factory = parse_file_spec(spec) is None if isinstance(spec, str) else callable(spec) and not _is_dataset(spec)
    with SeededScope(seed) if is_factory and seed is not None else contextlib.nullcontext():
        samples, name = _resolve(spec, folder)
        if is_factory and hasattr(samples, "__next__"):  # a generator: each call of its function begins again
            samples = GeneratorDataset(functools.partial(_restart_generator, spec, folder))
        splits = _as_splits(samples, name)
    log_source(splits)
    return splits


def _restart_generator(spec: DataSpec, folder: Path | None) -> Any:
    return _resolve(spec, folder)[0]


def log_source(splits: Splits) -> None:
    """Log where data comes from, and what was inferred from it."""
    log.info("data: %s", splits.source)
    for note in splits.notes:
        log.info("  %s", note)
    for difference in splits.differences:
        log.warning("  %s", difference)


def _resolve(spec: DataSpec, folder: Path | None) -> tuple[Any, str]:
    """Call the data factory that ``spec`` refers to, unless it is already data; return the data and a name for it."""
    if (file := parse_file_spec(spec)) is not None:
        from manyhands.tasks.data.user_files.reader import read_file

        return read_file(*file), FILE_SPEC
    if isinstance(spec, str):
        parsed = parse_call(spec, kind="data")
        factory = _load_factory(parsed.name)
        options = dict(parsed.kwargs)
        if not callable(factory) or _is_dataset(factory):
            return factory, parsed.name
        if isinstance(options.get("folder"), str):  # a path in text: mnist(folder='data')
            options["folder"] = Path(options["folder"])
        return call_factory("data", parsed.name, factory, parsed.args, options, offered={"folder": folder}), parsed.name
    if callable(spec) and not _is_dataset(spec):
        name = getattr(spec, "__qualname__", type(spec).__name__)
        return call_factory("data", name, spec, offered={"folder": folder}), name
    return spec, "given"


def reopen_data(spec: DataSpec) -> DataSpec:
    """Return a data specification for another reader in this process, copying data sets so each opens its files."""
    if isinstance(spec, Splits):
        return dataclasses.replace(spec, train=_reopen(spec.train), test=_reopen(spec.test))
    if isinstance(spec, tuple) and not _is_input_target_pair(spec):
        return tuple(map(_reopen, spec))  # their number is checked later
    return _reopen(spec) if _is_stream(spec) or _is_dataset(spec) else spec


def _reopen(items: Any) -> Any:
    if isinstance(items, LoaderDataset):
        return LoaderDataset(copy_dataset(items.loader))
    if isinstance(items, CollatedDataset):
        return CollatedDataset(copy_dataset(items.items), items.collate)
    if isinstance(items, SampleStream):
        return SampleStream(copy_dataset(items.source))
    return items if isinstance(items, Arrays) or _is_input_target_pair(items) or items is None else copy_dataset(items)


def load_default_dataset(*, folder: Path | None = None, limit: int | None = None) -> Splits:
    """Load MNIST if its files are available locally, else the embedded digits; ``source`` records which and why.

    If a data set has fewer samples than ``limit``, all are used.
    """
    if mnist.find_local_folder(folder) is not None:
        return mnist.mnist(folder=folder, limit=limit)
    splits = digits(limit=limit if limit is None else min(limit, NUM_TRAIN_SAMPLES))
    return dataclasses.replace(splits, source=f"{splits.source}, because MNIST was not found")


def _load_factory(name: str) -> Any:
    if name == "auto":
        return load_default_dataset
    if name == FILE_SPEC:
        raise BadInput("data file: it takes one path in quotes, e.g. file('table.csv', target_column='price').")
    if ":" not in name and name not in datasets:
        also = "Your own is reached as my_pkg.module:factory. Or give the path of a file or folder."
        raise UnknownName("data set", name, [*datasets, "auto"], also=also)
    return datasets.load(name)


def _as_splits(source: Any, name: str) -> Splits:
    if isinstance(source, Splits):
        test = None if source.test is None else as_test_dataset(source.test, name)
        return dataclasses.replace(source, train=as_dataset(source.train, name), test=test)
    if is_arrow_dataset(source, "DatasetDict") and "train" in source:  # a test split often has no labels
        source = source["train"], source.get("validation", source.get("test"))
    if isinstance(source, tuple) and len(source) == 2 and not _is_input_target_pair(source):
        train = as_dataset(source[0], name)
        test = None if source[1] is None else as_test_dataset(source[1], name)
    else:
        train = as_dataset(source, name)
        test = None
    is_unsized = isinstance(train, SampleStream) and len(train) == UNKNOWN_LENGTH
    sizes = ("a stream" if is_unsized else f"{len(train):,}") + (f" + {len(test):,}" if test is not None else "")
    splits = Splits(
        train, test, _get_sample_shape(train), _count_classes(source, train, test), name, f"{name}: {sizes} samples"
    )
    if isinstance(train, CollatedDataset) and isinstance(train.collate, PaddingCollator):
        return dataclasses.replace(splits, class_names=find_class_names(train.items), loss="none")
    return splits


def as_dataset(source: Any, name: str = "given") -> Dataset:
    """Convert tensors, a torch data set, a loader or a stream to a `Dataset`, checking the format of its first item."""
    if isinstance(source, TensorDataset) and len(source.tensors) == 2 and not _has_own_items(source):
        source = source.tensors
    if isinstance(source, DataLoader) and type(source).__iter__ is not DataLoader.__iter__:
        log.warning(
            "data %s: %s.__iter__ is not called, since workers divide each batch before it is collated. If it changes "
            "the batches, do that in the data set or in collate_fn.",
            name,
            type(source).__name__,
        )
    if _is_input_target_pair(source):
        source = Arrays(map_leaves(_as_tensor, source[0]), map_leaves(_as_tensor, source[1]))
    if _is_stream(source):
        return _from_stream(source, name)
    if isinstance(source, DataLoader):
        return _from_loader(source, name)
    if not _is_dataset(source):
        raise BadInput(f"data {name} is a {_describe(source)}, which is not a data set. {_ACCEPTED_FORMS}")
    if len(source) == 0:
        raise BadInput(f"data {name}: a data set is empty; there is nothing to learn from.")
    if has_rows(source):
        samples: Dataset = source
        return samples
    collated = CollatedDataset(source)
    item = collated.get_raw_item(0)
    if not isinstance(item, Mapping) and (not isinstance(item, tuple | list) or len(item) != 2):
        raise BadInput(
            f"data {name}: an item is a {_describe(item)}; it must be a pair (inputs, target). {_ACCEPTED_FORMS}"
        )
    return CollatedDataset(source, PaddingCollator()) if is_tokenized(source, item) else collated


def _has_own_items(source: TensorDataset) -> bool:
    """Return whether a subclass changes which samples a `TensorDataset` has, or how they are read."""
    methods = "__getitem__", "__getitems__", "__len__"
    return any(getattr(type(source), name, None) is not getattr(TensorDataset, name, None) for name in methods)


def _from_loader(loader: DataLoader[Any], name: str) -> LoaderDataset:
    data_loader.check_loader(loader, name)
    if len(loader.dataset) == 0:  # type: ignore[arg-type]
        raise BadInput(f"data {name}: the DataLoader's data set is empty; there is nothing to learn from.")
    data = LoaderDataset(loader)
    data.rows([0])  # checks that its collate_fn returns a pair
    return data


def as_test_dataset(source: Any, name: str = "given") -> Dataset:
    """Convert test data to an indexed `Dataset`; a loader or a stream contributes the samples of one full iteration."""
    train = as_dataset(source, name)
    if isinstance(train, SampleStream):
        return train.read_test_set()
    return data_loader.index_single_pass(train.loader) if isinstance(train, LoaderDataset) else train


def _is_stream(source: Any) -> bool:
    """Return whether a data source can only be iterated over, or is a `DataLoader` without automatic batching."""
    if isinstance(source, SampleStream | IterableDataset):
        return True
    if isinstance(source, DataLoader):
        return isinstance(source.dataset, IterableDataset) or source.batch_sampler is None
    plain = isinstance(source, type | Mapping | str | Tensor | np.ndarray)
    return not plain and hasattr(source, "__iter__") and not hasattr(source, "__getitem__")


def _from_stream(source: Any, name: str) -> SampleStream:
    if hasattr(source, "__next__"):
        raise BadInput(
            f"data {name} is a {type(source).__name__}, which can be read only once, and every worker has to read it. "
            "Give an object whose __iter__ begins anew (a torch.utils.data.IterableDataset), or a function that "
            "makes one."
        )
    stream = source if isinstance(source, SampleStream) else SampleStream(source)
    stream.rows(torch.tensor([0]))
    return stream


def _is_input_target_pair(source: Any) -> bool:
    """Return whether ``source`` is ``(x, y)``, not ``(train, test)``: one is a tensor or array, or x is a mapping."""
    if not isinstance(source, tuple) or len(source) != 2:
        return False
    return isinstance(source[1], Tensor | np.ndarray) or isinstance(source[0], Tensor | np.ndarray | Mapping)


def _is_dataset(source: Any) -> bool:
    if isinstance(source, type | Mapping | str | Tensor | np.ndarray):
        return False
    return isinstance(source, DataLoader) or (hasattr(source, "__len__") and hasattr(source, "__getitem__"))


def _as_tensor(x: Any) -> Any:
    """Convert a NumPy array to a tensor; float64 becomes torch's default dtype, as for Python's numbers."""
    if not isinstance(x, np.ndarray):
        return x
    tensor = torch.from_numpy(np.ascontiguousarray(x))
    return tensor.to(torch.get_default_dtype()) if tensor.dtype is torch.float64 else tensor


def _get_sample_shape(dataset: Dataset) -> tuple[int, ...] | None:
    inputs, _ = dataset.rows(torch.tensor([0]))
    return tuple(inputs.shape[1:]) if isinstance(inputs, Tensor) else None


def _count_classes(source: Any, *parts: Dataset | None) -> int | None:
    """Infer the number of classes from integer targets in memory, or from torchvision's attribute ``classes``."""
    first = source[0] if isinstance(source, tuple) else source
    class_names = getattr(first.dataset if isinstance(first, DataLoader) else first, "classes", None)
    if isinstance(class_names, list | tuple):
        return len(class_names)
    highest = -1
    for part in parts:
        if part is None:
            continue
        target = _get_labels(part)
        if not isinstance(target, Tensor) or target.is_floating_point() or target.dtype is torch.bool:
            return None
        lowest = int(torch.where(target == IGNORED_LABEL, 0, target).min())
        if lowest < 0:
            raise BadInput(
                f"data: a target is {lowest}; integer targets are classes, counted from 0 ({IGNORED_LABEL} marks "
                "labels to ignore). For regression, give floating-point targets."
            )
        highest = max(highest, int(target.max()))
    return highest + 1 if highest >= 0 else None


def _get_labels(part: Dataset) -> Any:
    """Return targets that include every class of a data set in memory; None for other data sets."""
    data = part.arrays if isinstance(part, LoaderDataset) else part
    if isinstance(data, Arrays):
        return data.target
    if not isinstance(data, CollatedDataset) or not isinstance(data.items, TensorDataset):
        return None
    stored = data.items.tensors[-1]
    if len(data.items.tensors) != 2 or stored.is_floating_point():
        return None
    # One sample with each stored label shows whether the subclass changes labels or their order; if so, all are read.
    first_rows = np.unique(stored.cpu().numpy(), return_index=True)[1] // stored[0].numel()
    rows = torch.from_numpy(np.unique(first_rows % len(data)))
    labels = data.rows(rows)[1]
    if not isinstance(labels, Tensor) or labels.is_floating_point():
        return None
    if torch.equal(labels, stored[rows].to(labels)):
        return stored
    parts = torch.split(torch.arange(len(data)), _LABELS_PER_READ)
    return torch.cat([data.rows(part)[1].unique() for part in parts])


def _describe(source: Any) -> str:
    if isinstance(source, tuple | list):
        return f"{type(source).__name__} of {len(source)} ({', '.join(type(x).__name__ for x in source[:3])})"
    if isinstance(source, Tensor):
        return f"tensor of shape {tuple(source.shape)} without a target"
    return type(source).__name__
