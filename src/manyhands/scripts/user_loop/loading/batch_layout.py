"""Detects batches whose rows are not interchangeable samples, so that dividing them changes what the loop learns."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from manyhands._internal.patching import wrap_module_call
from manyhands.errors import BadInput
from manyhands.scripts.user_loop.loading.batch_shares import LoaderShare, iter_shapes
from manyhands.scripts.user_loop.loading.loader_coordinator import LoaderCoordinator

#: In fewer batches, a random order could have separate ranges by chance.
MIN_BATCHES = 4

_TORCH_SAMPLERS = SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler
_TRANSPOSE_HINT = "Yield batches with the samples first, and transpose them in the loop, or use batch_first=True"


class TimeFirstCheck:
    """Finds time-first batches among those that are divided along dim 0.

    Recurrent and attention layers declare which dim of their input is the samples. The first call of such a layer shows
    whether that is the dim that was divided.
    """

    def __init__(self, meetings: LoaderCoordinator) -> None:
        self._meetings = meetings
        self._hooks = contextlib.ExitStack()
        self._is_done = False

    @contextlib.contextmanager
    def watch(self, batch: Any, share: LoaderShare) -> Iterator[None]:
        """Check the input layout at the first call of an RNN or attention layer while the loop processes ``batch``."""
        self.stop()
        rows = share.hi - share.lo
        columns = {shape[1] for shape in iter_shapes(batch) if len(shape) > 1}
        if not self._is_done and columns and rows < share.total:
            for module in {module for model in self._meetings.models for module in model.modules()}:
                if isinstance(module, nn.RNNBase | nn.MultiheadAttention):
                    check = functools.partial(self._check_call, module, rows, columns)
                    self._hooks.enter_context(wrap_module_call(module, check))
        try:
            yield
        finally:
            self.stop()

    def stop(self) -> None:
        """Remove the hooks from the models' RNN and attention layers."""
        self._hooks.close()

    def _check_call(
        self, module: Any, rows: int, columns: set[int], call: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        x = args[0] if args else kwargs.get("input", kwargs.get("query"))
        if not self._is_done and isinstance(x, Tensor) and x.dim() == 3 and not x.is_nested:
            self._is_done = True
            self._check_shape(module, tuple(x.shape), rows, columns)
        return call(*args, **kwargs)

    def _check_shape(self, module: Any, shape: tuple[int, ...], rows: int, columns: set[int]) -> None:
        samples = shape[0 if module.batch_first else 1]
        steps = shape[1 if module.batch_first else 0]
        if samples not in columns or steps > rows + 1:  # a model may add a start token
            return
        call = f"{type(module).__name__} with batch_first={module.batch_first} gets an input of shape {shape}"
        if samples % rows:
            raise BadInput(
                f"A prepared loader yields time-first batches: {call}, so dim 1 of a batch is the samples. Ready-made "
                "batches are divided along dim 0, which would give each worker a part of every sequence. "
                f"{_TRANSPOSE_HINT}."
            )
        if not module.batch_first or samples != rows:
            self._meetings.warn_once(
                "time first",
                f"{call}, and a prepared loader divides its batches along dim 0. If that dim is time, each worker has "
                f"only a part of every sequence. {_TRANSPOSE_HINT}",
            )


def check_row_roles(loader: Any, first_indices: Sequence[Any], meetings: LoaderCoordinator) -> None:
    """Warn if the position of a row in its batch may have a meaning, given the indices of the first batches.

    Only the loss shows whether it has. So this warns of every sampler that composes batches itself, and of a sampler
    of single indices that fills the front and the back of each batch from separate ranges.
    """
    if not isinstance(loader, DataLoader) or not first_indices:
        return
    sampler: Any = loader.batch_sampler
    if type(sampler).__iter__ is BatchSampler.__iter__:
        sampler = sampler.sampler
        if type(sampler) in _TORCH_SAMPLERS or not _has_separate_ranges(first_indices):
            return
    meetings.warn_once(
        "roles",
        f"each batch of the sampler {type(sampler).__name__} is split among the workers. If its rows have roles "
        "(labelled first, pairs, triplets), prepare one loader for each role and zip them",
    )


def _has_separate_ranges(batches: Sequence[Any]) -> bool:
    """Return whether the front and the back of the batches take their sample indices from non-overlapping ranges."""
    size = len(batches[0])
    full = [batch for batch in batches if len(batch) == size and all(hasattr(n, "__index__") for n in batch)]
    if len(full) < MIN_BATCHES:
        return False
    indices = np.array([[int(n) for n in batch] for batch in full])
    for signed in (indices, -indices):
        highest_before = np.maximum.accumulate(signed.max(0))[:-1]
        lowest_after = np.minimum.accumulate(signed.min(0)[::-1])[::-1][1:]
        if (highest_before < lowest_after).any():
            return True
    return False
