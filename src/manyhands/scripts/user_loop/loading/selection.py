"""Describes which samples a loader selects, in any order, so that a resume notices another split of the data."""

import math
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, SubsetRandomSampler, TensorDataset

#: Of a larger tensor, which may be mapped from a disk, nothing is read.
_MAX_ELEMENTS = 2**28
#: The values that are read of each tensor, unless it has more rows.
_READ_ELEMENTS = 2**20
#: Relative to the sum of magnitudes. Processors round differently, by about 1e-7 for each operation in float32.
_TOLERANCE = 1e-6


def hash_subset(loader: Any) -> int | None:
    """Return a checksum of the indices by which a loader selects samples; None if it has none."""
    sampler = getattr(loader, "sampler", None)
    selections = [sampler.indices] if isinstance(sampler, SubsetRandomSampler) else []
    data = getattr(loader, "dataset", None)
    while isinstance(data, Subset):
        selections.append(data.indices)
        data = data.dataset
    try:
        arrays = [np.sort(np.asarray(indices).astype("<i8"), axis=None) for indices in selections]
    except TypeError, ValueError:  # keys that are no integers
        return None
    return zlib.crc32(np.concatenate(arrays).tobytes()) if arrays else None


def sum_tensors(loader: Any) -> list[list[float]]:
    """Return a sum over all rows, and its tolerance, for each tensor of a data set that is only tensors in memory."""
    data: Any = getattr(loader, "dataset", None)
    return [_sum_rows(x) for x in (data.tensors if type(data) is TensorDataset else [data]) if _is_readable(x)]


def have_other_sums(earlier: Sequence[Sequence[float]], now: Sequence[Sequence[float]]) -> bool:
    """Return whether two results of `sum_tensors` show different samples."""
    return any(abs(x - y) > tolerance for (x, tolerance), (y, _) in zip(earlier, now, strict=False))


def _is_readable(x: Any) -> bool:
    if type(x) is not Tensor or x.layout is not torch.strided or x.is_nested or x.is_quantized or x.is_meta:
        return False
    return x.dim() > 0 and 0 < x.numel() <= _MAX_ELEMENTS and not x.is_complex()


def _sum_rows(x: Tensor) -> list[float]:
    """Read the same places in each row, so that the order of the rows does not matter."""
    width = x[0].numel()
    places = torch.arange(0, width, math.ceil(x.numel() / _READ_ELEMENTS), device=x.device)
    indices: Any = (slice(None), *torch.unravel_index(places, x.shape[1:])) if x.dim() > 1 else ...
    values = x.detach()[indices]
    numbers = np.nan_to_num(values.cpu().double().numpy(), posinf=0.0, neginf=0.0).clip(-1e100, 1e100)
    return [float(numbers.sum()), _TOLERANCE * float(np.abs(numbers).sum())]
