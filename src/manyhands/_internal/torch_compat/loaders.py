"""The iterators and the collation of data loaders."""

from typing import Any

from torch import Tensor

from manyhands._internal.torch_lookup import (
    find,
    find_entry,
    find_name,
    require,
)

#: The base of what ``iter(loader)`` returns.
LoaderIterator: type = find("utils.data.dataloader._BaseDataLoaderIter", "manyhands advise")
#: The attribute in which a loader keeps the iterator that owns its persistent processes.
PERSISTENT_ITERATOR = find_name("utils.data.DataLoader._iterator", "persistent loader processes under mh.join")


def stop_loader_processes(iterator: Any) -> None:
    """End the processes of the iterator of a loader with ``num_workers`` above 0."""
    require(iterator, "_shutdown_workers")()


#: The owner and name of the method that reads and collates the samples at a batch's indices.
BATCH_FETCH = find_entry("utils.data._utils.fetch._MapDatasetFetcher.fetch")
#: Those of the function that ``default_collate`` calls for each column of a batch, and its table as torch defines it.
BATCH_COLLATION = find_entry("utils.data._utils.collate.collate")
_collations = find("utils.data._utils.collate.default_collate_fn_map", fallback={})
DEFAULT_COLLATIONS = {
    kind: x for kind, x in _collations.items() if getattr(x, "__module__", "") == BATCH_COLLATION[0].__name__
}
_collate_tensors = find("utils.data._utils.collate.collate_tensor_fn", "faster collation")


def has_default_collation() -> bool:
    """Return whether ``default_collate`` still stacks tensors, and takes tuples apart."""
    table = getattr(BATCH_COLLATION[0], "default_collate_fn_map", {})
    return table.get(Tensor) is _collate_tensors and not isinstance((), tuple(table))
