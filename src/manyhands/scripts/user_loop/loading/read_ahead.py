"""Finds the batch of a backward pass in a loop that caches or prefetches, where it need not be the loader's newest.

It is the one whose tensors, the very objects, a prepared model was called with. Other loops never get these wrappers.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.patching import wrap_module_call
from manyhands._internal.tensor_trees import list_tensors
from manyhands.scripts.user_loop.loading.batch_shares import LoaderShare


class ReadAheadBatches:
    """The batches that a loop still holds of one loader, and which of them its models have got."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._shares = WeakIdKeyDictionary()  # by tensor
        self._called: set[LoaderShare] = set()
        self._is_taken = False
        self._wrappers = contextlib.ExitStack()
        for model in models:
            self._wrappers.enter_context(wrap_module_call(model, self._note_call))

    def add(self, batch: Any, share: LoaderShare) -> None:
        """Remember a batch's share for as long as its tensors live."""
        for tensor in list_tensors(batch):
            self._shares[tensor] = share

    def take(self) -> LoaderShare | None:
        """Return the share for a backward pass; None unless the models' calls before it have shown exactly one."""
        self._is_taken = True
        return next(iter(self._called)) if len(self._called) == 1 else None

    def close(self) -> None:
        """Take the wrappers off the models."""
        self._wrappers.close()

    def _note_call(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled() and not torch.compiler.is_compiling():
            if self._is_taken:
                self._called.clear()
                self._is_taken = False
            self._called.update(self._shares[x] for x in list_tensors((args, kwargs)) if x in self._shares)
        return call(*args, **kwargs)
