"""Runs one stage of a pipeline-parallel model on the native engine.

Consecutive chain layers become one autograd operator (`PartlyNativeSequential`), with separate activations for each
micro-batch in flight. Blocks run as regions, and other layers use `use_native_layers`. Torch computes the loss.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.engines.blocks import find_blocks
from manyhands.engines.chain.evaluation import NativeEvaluator
from manyhands.engines.chain.lowering import lower_model
from manyhands.engines.chain.partial import PartlyNativeSequential
from manyhands.engines.chain.torch_functions import UnsupportedModel
from manyhands.engines.patches.layers import use_native_layers
from manyhands.engines.tape.follow.single_calls.products import GradientLookup, LargeProducts
from manyhands.operators.bindings import library

log = logging.getLogger(__name__)

#: For each prepared stage, what `stop_native_stages` undoes.
_CLEANUPS: weakref.WeakKeyDictionary[nn.Module, contextlib.ExitStack] = weakref.WeakKeyDictionary()


class NativeStage(nn.Module):
    """A pipeline stage that is computed with native kernels after `prepare`, and with torch until then.

    ``example``: inputs of the stage for a few samples. ``splits_backward``: see `function.DifferentiableChain`.
    """

    def __init__(self, stage: nn.Module, example: Any, *, splits_backward: bool) -> None:
        super().__init__()
        self.stage = stage
        self.evaluator = NativeEvaluator(stage)
        self._parts = PartlyNativeSequential(nn.Sequential(stage), splits_backward=splits_backward)
        self._example = example
        self._splits_backward = splits_backward

    def prepare(self) -> list[nn.Module]:
        """Build the stage's native layers, and return the blocks that are left to `NativeBlocks`. Call it once, while
        the parameters have their final memory and no hooks.
        """
        example, self._example = self._example, None
        if library.load() is None:
            log.warning("engine=native: torch computes this stage, since %s", library.explain_missing())
            return []
        if isinstance(example, Tensor) and example.dtype is torch.float32:
            # Noise, because in the flat areas of real images pooling may send a gradient to any pixel.
            example = torch.empty_like(example).uniform_(generator=torch.Generator().manual_seed(0))
            with contextlib.suppress(
                UnsupportedModel, ValueError
            ):  # torch evaluates a stage that is not a single chain
                self.evaluator.prepare(lower_model(self.stage, example, part=True), tuple(example.shape[1:]))
        self._parts.prepare(example)
        cleanup = _CLEANUPS[self] = contextlib.ExitStack()
        blocks = [] if self._splits_backward else find_blocks(self._parts.list_torch_modules())
        skip = self._parts.covered.union(*(block.modules() for block in blocks))
        cleanup.enter_context(use_native_layers(self.stage, skip=skip))
        return blocks

    def forward(self, inputs: Any) -> Any:
        return self._parts(inputs) if self.training else self.evaluator(inputs)


def start_stage_layers(layers: nn.ModuleList, find_gradient: GradientLookup | None, *, native: bool) -> None:
    """Speed up single ``layers`` of a stage that runs the user's Python, while ``layers`` lives.

    Large weights add their gradients in place (see `LargeProducts`); if ``native``, layers use native kernels.
    """
    if native and library.load() is None:
        log.warning("engine=native: torch computes this stage, since %s", library.explain_missing())
        return
    cleanup = _CLEANUPS[layers] = contextlib.ExitStack()
    weakref.finalize(layers, cleanup.close).atexit = False
    cleanup.enter_context(use_native_layers(layers, LargeProducts(find_gradient, is_native=native)))


def stop_native_stages(model: nn.Module) -> None:
    """Remove the per-layer native operators from all pipeline stages of ``model``."""
    layers = set(model.modules())
    for stage in list(_CLEANUPS):
        if not layers.isdisjoint(stage.modules()):
            _CLEANUPS.pop(stage).close()
