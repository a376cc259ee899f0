"""The native engine on one stage of a pipeline.

Consecutive chain layers become one autograd operator (`Parts`), with separate activations for each micro-batch
in flight. Other layers use `native_operators`. Torch computes the loss.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.engines.chain.evaluation import NativeOutputs
from manyhands.engines.chain.lowering import lower
from manyhands.engines.chain.partial import Parts
from manyhands.engines.chain.torch_functions import Unfit
from manyhands.engines.patches.operators import native_operators
from manyhands.operators.bindings import library

log = logging.getLogger(__name__)

#: For each prepared stage, what `end_native_stages` undoes.
_CLEANUPS: weakref.WeakKeyDictionary[NativeStage, contextlib.ExitStack] = weakref.WeakKeyDictionary()


class NativeStage(nn.Module):
    """Compute ``stage`` with native kernels after `prepare`, and with torch until then.

    ``example``: inputs of the stage for a few samples. ``splits_backward``: see `function.Run`.
    """

    def __init__(self, stage: nn.Module, example: Any, *, splits_backward: bool) -> None:
        super().__init__()
        self.stage = stage
        self.evaluator = NativeOutputs(stage)
        self._parts = Parts(nn.Sequential(stage), splits_backward=splits_backward)
        self._example = example

    def prepare(self) -> None:
        """Build the native chains. Call it once, while the parameters have their final memory and no hooks."""
        example, self._example = self._example, None
        if library.load() is None:
            log.warning("engine=native: torch computes this stage, since %s", library.missing())
            return
        if isinstance(example, Tensor) and example.dtype is torch.float32:
            # Noise, because in the flat areas of real images pooling may send a gradient to any pixel.
            example = torch.empty_like(example).uniform_(generator=torch.Generator().manual_seed(0))
            with contextlib.suppress(Unfit, ValueError):  # torch evaluates a stage that is not a single chain
                self.evaluator.prepare(lower(self.stage, example, part=True), tuple(example.shape[1:]))
        self._parts.prepare(example)
        cleanup = _CLEANUPS[self] = contextlib.ExitStack()
        cleanup.enter_context(native_operators(self.stage, skip=self._parts.covered))

    def forward(self, inputs: Any) -> Any:
        return self._parts(inputs) if self.training else self.evaluator(inputs)


def end_native_stages(model: nn.Module) -> None:
    """Undo the native operators of single layers in all stages of ``model``."""
    layers = set(model.modules())
    for stage in list(_CLEANUPS):
        if not layers.isdisjoint(stage.modules()):
            _CLEANUPS.pop(stage).close()
