"""The native engine in a user's loop: a chain of torch's own layers becomes one operator of autograd.

The loop may do anything between two calls, so each call first checks that the model is as it was when it was
translated. Otherwise it is translated again, or torch computes it.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat import has_global_module_hooks, has_saved_tensors_hooks
from manyhands.engines.chain_function import Run, is_plain_batch
from manyhands.engines.lowering import check_modules, lower, restoring
from manyhands.engines.snapshot import Snapshot
from manyhands.engines.torch_functions import Unfit

#: A model that has changed this often is left to torch: translating it takes longer than a step.
MAX_TRANSLATIONS = 8


class NativeForward:
    """Computes the training forward passes of ``model`` natively where it can; ``log`` gets the reason if it cannot."""

    def __init__(self, model: nn.Module, log: Callable[[str], None]) -> None:
        self._model = model
        self._log = log
        self._chain: _CheckedChain | None = None
        self._translations = 0

    def __call__(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Compute the model's outputs; ``call`` lets torch compute them."""
        if self._translations > MAX_TRANSLATIONS or kwargs or len(args) != 1 or not self._is_plain(x := args[0]):
            return call(*args, **kwargs)
        chain = self._chain
        if chain is None or chain.shape != x.shape[1:] or not chain.snapshot.is_current():
            self._translations += 1
            try:
                chain = self._chain = _CheckedChain(self._model, x)
            except Exception as e:  # torch will raise what is the model's own error
                self._translations = MAX_TRANSLATIONS + 1
                self._log(str(e))
                return call(x)
        return chain.run(x)

    def _is_plain(self, x: Any) -> bool:
        """Return whether this is an ordinary training pass over a float32 batch."""
        watched = has_saved_tensors_hooks() or has_global_module_hooks()
        return self._model.training and torch.is_grad_enabled() and is_plain_batch(x) and not watched


class _CheckedChain:
    """A model's native chain for samples like ``x``, checked against torch. Raises `Unfit`."""

    def __init__(self, model: nn.Module, x: Tensor) -> None:
        check_modules(model)
        # Calls of a copy with the same tensors go straight to torch.
        twin = copy.deepcopy(model, {id(t): t for t in (*model.parameters(), *model.buffers())})
        # Noise, because real images have even areas, where pooling may rightly send a gradient to any pixel.
        samples = torch.randn(8, *x.shape[1:], dtype=x.dtype, generator=torch.Generator().manual_seed(0))
        self.shape = x.shape[1:]
        self.run = Run(lower(twin, samples))
        with restoring(twin):
            if not self.run.agrees(twin, samples):
                raise Unfit("its native gradients differ from torch's")
        self.snapshot = Snapshot(model.modules())
