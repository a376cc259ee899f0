"""Reject a resume on other training data of the same size, by checksums of one batch of samples in ``plan.toml``.

They allow for rounding, and cost the same for data of any size. Tensors in memory are read directly. Any other data set
is read several times in a child process, and a tensor that varies, as under augmentation, does not count.

Not compared: streams; what fails to load in the child or takes too long; and files, whose digest is in ``data.json``.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, Dataset, Splits
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.random_state import seed_python_and_numpy
from manyhands.tasks.data.pixels import ByteImages
from manyhands.tasks.data.stream import SampleStream
from manyhands.training.checkpoints.migrations import read_run
from manyhands.training.rank_checks.samples import (
    MAX_ELEMENTS,
    MAX_FIELDS,
    NUM_REREADS,
    Checksum,
    checksum_tensor,
    choose_indices,
    collect_in_child,
)

#: The key of `describe_samples` in the ``[machine]`` table of ``plan.toml``.
CHECKSUMS_KEY = "data_checksums"
#: The limits of a batch that the user's code has to load.
_MAX_LOADED_SAMPLES, _MAX_LOADED_ELEMENTS = 32, 2**22
_MAX_READ_S = 5.0


def compute_checksums(splits: Splits, reads: int = 2) -> dict[str, Checksum]:
    """Return the checksums of the tensors of a batch that are the same in all ``reads``."""
    data = splits.train
    if splits.description is not None or isinstance(data, SampleStream) or not len(data):
        return {}
    if isinstance(data, LoaderDataset) and data.arrays is not None:
        data = data.arrays
    if type(data) in (Arrays, ByteImages):
        return _checksum_batch(data, len(data), MAX_ELEMENTS)
    found = collect_in_child(_read_batches(data, reads), _MAX_READ_S)
    if len(found) < 2:
        return {}
    return {key: Checksum(*value) for key, value in found[0].items() if all(x.get(key) == value for x in found)}


def describe_samples(splits: Splits) -> dict[str, Any]:
    """Return what a run stores to recognize its training data."""
    return {"name": splits.name, **compute_checksums(splits)}


def check_same_samples(run: Path, splits: Splits, stored: Path) -> None:
    """Raise `BadInput` if the ``run`` whose plan is in the folder ``stored`` had other samples."""
    earlier = read_run(stored)[0].get("machine", {}).get(CHECKSUMS_KEY, {})
    # Augmentation may repeat itself in two reads.
    if earlier and all(_has_changed(earlier, compute_checksums(splits, reads)) for reads in (2, NUM_REREADS)):
        raise BadInput(
            f"The run in {run} was trained on another data set of the same size: its samples ({earlier.get('name')}) "
            f"had other values than these ({splits.name}). Resume with the data of that run, which needs a seed if it "
            "is drawn or split at random, or start a new run from a checkpoint's model.safetensors in another folder "
            f"(--out). To go on with this data all the same, delete [machine.{CHECKSUMS_KEY}] from plan.toml."
        )


def _has_changed(earlier: Mapping[str, Any], now: Mapping[str, Checksum]) -> bool:
    pairs = ((Checksum(*earlier[key]), checksum) for key, checksum in now.items() if key in earlier)
    return any(x.text != y.text or abs(x.projection - y.projection) > x.tolerance for x, y in pairs)


def _read_batches(data: Dataset, reads: int) -> Iterator[dict[str, Checksum]]:
    """Yield the checksums of each read. Reseeds the global generators, so it runs in a child."""
    for seed in range(reads):
        torch.default_generator.manual_seed(seed)
        seed_python_and_numpy(seed)
        yield _checksum_batch(data, _MAX_LOADED_SAMPLES, _MAX_LOADED_ELEMENTS)


def _checksum_batch(data: Dataset, max_samples: int, max_elements: int) -> dict[str, Checksum]:
    """Return checksums by keys that name the samples, so that those of other samples are never compared."""
    elements = sum(x.numel() for x in list_tensors(data.rows(torch.tensor([0]))))
    indices = choose_indices(len(data), max(2, min(max_samples, max_elements // max(elements, 1))))
    tensors = list_tensors(data.rows(torch.as_tensor(indices, dtype=torch.int64)))
    return {
        f"tensor {number} of {len(tensors)}, in {len(indices)} of {len(data)} samples": checksum_tensor(x.detach())
        for number, x in enumerate(tensors[:MAX_FIELDS], 1)
        if x.layout is torch.strided and not x.is_nested
    }
