"""The common interface of data sets: indexed samples, fetched singly or as a batch.

An item is ``(inputs, target)``, each any pytree (dict, list, tuple, named tuple) of tensors. A step calls `rows` with a
tensor of sample indices, and gets the same pytrees with a leading dim for the sample.
"""

import copy
import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from torch import Tensor, nn
from torch.utils.data import default_collate

from manyhands._internal.tensor_trees import list_tensors, map_leaves
from manyhands._internal.torch_compat.trees import tree_map
from manyhands.errors import BadInput
from manyhands.tasks.data.loaders.open_handles import copy_dataset, get_read_lock
from manyhands.tasks.data.sequences import PaddingCollator, find_highest_label


@runtime_checkable
class Dataset(Protocol):
    """An indexed data set, such as `Arrays` or `CollatedDataset`. Any class with these methods is used directly."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> tuple[Any, Any]: ...

    def rows(self, indices: Tensor) -> tuple[Any, Any]:
        """Return the samples at a 1-D int64 tensor of indices as one ``(inputs, target)`` batch, which may be empty."""


def has_rows(data: Any) -> bool:
    """Return whether ``data`` has a method like `Dataset.rows`, not just an attribute of that name."""
    rows = getattr(data, "rows", None)
    if not callable(rows):
        return False
    try:
        inspect.signature(rows).bind(None)
    except TypeError:
        return False
    except ValueError:  # some callables written in C have no signature
        return True
    return True


def _count_rows(x: Any) -> int | None:
    if not isinstance(x, Tensor):
        raise BadInput(
            f"a sample holds a {type(x).__name__}; inputs and target must be tensors, or dicts, lists or "
            "tuples of tensors."
        )
    return x.shape[0] if x.dim() else None


def _to_host(x: Tensor) -> Tensor:
    return (x.cpu() if x.is_cuda else x).contiguous()


class Arrays:
    """An in-memory data set whose inputs and targets are pytrees of tensors, indexed by sample along the first dim.

    `rows` runs in every step, so it is a single ``index_select`` for each tensor. Tensors on a GPU are copied to the
    host, where models are checked and from where workers fetch their shares.
    """

    _stored: tuple[str, ...] = ("inputs", "target")  # the attributes that `rows` reads

    def __init__(self, inputs: Any, target: Any) -> None:
        lengths: list[int | None] = []
        map_leaves(lambda t: lengths.append(_count_rows(t)), (inputs, target))
        if not lengths or None in lengths or len(set(lengths)) != 1:
            raise BadInput(
                f"inputs and target hold {', '.join(map(str, lengths)) or 'no'} samples; every tensor must have one "
                "row for each sample."
            )
        self.inputs, self.target = (map_leaves(_to_host, tree) for tree in (inputs, target))
        self._length = int(lengths[0] or 0)
        self._is_tensor_pair = isinstance(inputs, Tensor) and isinstance(target, Tensor)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int, /) -> tuple[Any, Any]:
        if not -len(self) <= index < len(self):
            raise IndexError(f"there is no sample {index}; the data set has {len(self)}")
        return map_leaves(lambda t: t[index], self.inputs), map_leaves(lambda t: t[index], self.target)

    def rows(self, indices: Tensor) -> tuple[Any, Any]:
        """Return a copy of samples ``indices`` as one batch."""
        if self._is_tensor_pair:
            return self.inputs.index_select(0, indices), self.target.index_select(0, indices)
        take: Callable[[Tensor], Tensor] = lambda t: t.index_select(0, indices)  # noqa: E731
        return map_leaves(take, self.inputs), map_leaves(take, self.target)

    @property
    def size_B(self) -> int:
        """The total size in bytes of the stored input and target tensors."""
        return sum(x.nbytes for name in self._stored for x in list_tensors(getattr(self, name)))

    def to(self, device: str) -> Arrays:
        """Return a copy of the data set on ``device``, where its `rows` takes indices and returns batches."""
        moved = copy.copy(self)
        for name in self._stored:
            setattr(moved, name, map_leaves(lambda x: x.to(device), getattr(self, name)))
        return moved


def unpack_batch(batch: Any) -> tuple[Any, Any]:
    """Split a collated batch into ``(inputs, target)``. A mapping is all inputs, with target None, for a model that
    computes its own loss.
    """
    if isinstance(batch, Mapping):
        return dict(batch), None
    if isinstance(batch, tuple | list) and len(batch) == 2:
        return batch[0], batch[1]
    what = f"{type(batch).__name__} of {len(batch)}" if isinstance(batch, tuple | list) else type(batch).__name__
    raise BadInput(f"data: a batch is a {what}; it must be a pair (inputs, target) or a mapping.")


def slice_samples(tree: Any, first: int, last: int) -> Any:
    """Return samples ``[first, last)`` of a pytree of tensors, as views; other leaves are unchanged."""
    if isinstance(tree, Tensor):  # the usual case, for which a search of the pytree would take longer than the slice
        return tree[first:last]
    return tree_map(lambda x: x[first:last] if isinstance(x, Tensor) else x, tree)


def count_batch_rows(tree: Any) -> int:
    """Return the batch size of a pytree: the length of its first tensor that has at least one dim."""
    first = next((x for x in list_tensors(tree) if x.dim()), None)
    if first is None:
        raise BadInput("data: the inputs of a batch have no tensor; they need one with a row for each sample.")
    return len(first)


class CollatedDataset:
    """A map-style torch data set, or a sequence, of ``(inputs, target)`` items, batched by ``collate``.

    Items are fetched one by one, or a whole batch at once if the data set has ``__getitems__``. Access from several
    threads is serialized if the data set holds an open resource, such as a file (see `get_read_lock`).
    """

    def __init__(self, items: Any, collate: Callable[[Any], Any] = default_collate) -> None:
        self.items = items
        self.collate = collate
        self._lock = get_read_lock(items)
        self._unopened = copy_dataset(items)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.items, self.collate)

    def copy_unopened(self) -> CollatedDataset:
        """Return this data set for use in another process, from a copy made before fetching could open any file."""
        return CollatedDataset(self._unopened, self.collate)

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int, /) -> tuple[Any, Any]:
        return unpack_batch(self.get_raw_item(index))

    def get_raw_item(self, index: int) -> Any:
        """Return a sample exactly as the wrapped data set returns it, without unpacking or collating it."""
        with self._lock:
            return self.items[index]

    def rows(self, indices: Any) -> tuple[Any, Any]:
        """Return samples ``indices`` as one batch; a list may have any keys that the data set accepts."""
        keys = indices.tolist() if isinstance(indices, Tensor) else indices
        if not keys:
            inputs, target = self.rows([0])
            return slice_samples(inputs, 0, 0), slice_samples(target, 0, 0)
        fetch_batch = getattr(self.items, "__getitems__", None)
        with self._lock:
            items = fetch_batch(keys) if fetch_batch else [self.items[i] for i in keys]
        return unpack_batch(self.collate(items))


@dataclass(frozen=True, eq=False)
class Splits:
    """The training and test sets of a data set, with the input shape and number of classes needed to build a model.

    - ``inputs``: the shape of one sample (of a sparse one, as if it were dense); None if that is not a single tensor
    - ``classes``: the number of classes; None if the target is not a class, or if the number is unknown
    - ``test``: None if there are no test samples
    - ``loss``: what replaces a task's default loss, as for a regression; ``classes`` is then the number of outputs
    - ``notes``, ``description``: what was inferred from a user's file, as lines to print and as plain values
    - ``differences``: warnings on how that file differs from the one to which its encoding was fitted
    - ``test_places``: the numbers from 0 of the test samples among that file's samples
    - ``fingerprints``: hashes of that file's samples, and of those that the model has been trained on before
    """

    train: Dataset
    test: Dataset | None
    inputs: tuple[int, ...] | None
    classes: int | None
    name: str
    source: str  # one line about the origin of the data
    class_names: tuple[str, ...] | None = None
    loss: str | None = None
    notes: tuple[str, ...] = ()
    description: Mapping[str, Any] | None = None
    differences: tuple[str, ...] = ()
    test_places: Tensor | None = None
    fingerprints: Mapping[str, Tensor] | None = None

    def count_labels(self) -> int | None:
        """Return the number of classes of samples that are mappings with ``labels``; None if it is unknown."""
        if self.class_names is not None:
            return len(self.class_names)
        found = [find_highest_label(getattr(part, "items", None)) for part in (self.train, self.test)]
        return None if found[0] is None else max(2, *((label or 0) + 1 for label in found))

    def adapt_to_model(self, model: nn.Module) -> None:
        """Let tokenized samples be batched as ``model`` takes them."""
        for part in (self.train, self.test):
            if isinstance(part, CollatedDataset) and isinstance(part.collate, PaddingCollator):
                part.collate.adapt_to_model(model)


def apply_sample_limit(name: str, limit: int | None, available: int) -> int:
    """Validate a data set's ``limit`` option, and return how many leading training samples to keep (all if None)."""
    if limit is None:
        return available
    if type(limit) is not int or not 1 <= limit <= available:
        raise BadInput(f"data {name}: limit={limit!r}; it must be an integer from 1 to {available:,}.")
    return limit
