"""Runs a model's evaluation passes on its translation into a chain of native layers, or as native regions."""

from __future__ import annotations

import functools
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.comparison import is_close
from manyhands.engine.blocks import NativeBlocks
from manyhands.engine.chain.lowering import LoweredModel
from manyhands.engine.chain.snapshot import ModuleSnapshot
from manyhands.engine.operators.bindings.chain import NativeChain
from manyhands.engine.operators.bindings.chain_layers import BatchNormLayer, DropoutLayer

#: Samples that go through the layers together; all their activations are in memory at once.
EVAL_CHUNK_SIZE = 64


class NativeEvaluator(nn.Module):
    """A module that wraps a model and computes its evaluation passes with native layers where possible.

    The first batch returns the model's own outputs, and the chain is used only if it matches them and the model is
    unchanged. Models with batch normalization get no chain, because that uses other statistics in evaluations than
    in training.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        #: If set, it follows the evaluations that no chain takes.
        self.blocks: NativeBlocks | None = None
        self._chain: NativeChain | None = None
        self._snapshot = ModuleSnapshot(())
        self._is_verified = False
        self._shape: tuple[int, ...] = ()
        self._outputs: tuple[int, ...] = ()
        self._logarithms = False

    def prepare(self, lowered: LoweredModel, shape: tuple[int, ...]) -> None:
        """Build the native layers from the translated model and sample shape, known after the first training batch."""
        self._shape = shape
        self._outputs = lowered.outputs
        self._logarithms = lowered.logarithms
        layers = [layer for layer in lowered.layers if not isinstance(layer, DropoutLayer)]
        if layers and not any(isinstance(layer, BatchNormLayer) for layer in layers):
            self._chain = NativeChain(layers, lowered.shape, trains=False)
            self._snapshot = ModuleSnapshot(self.model.modules(), training=False)

    def train(self, mode: bool = True) -> Self:
        """Set the mode, which ends an evaluation."""
        if self.blocks is not None:
            self.blocks.end_evaluation()
        return super().train(mode)

    def forward(self, inputs: Any, *more: Any) -> Any:
        if self.training or torch.is_grad_enabled():
            return self.model(inputs, *more)
        chain = self._chain
        if chain is None or more or not self._supports_inputs(inputs) or not self._snapshot.is_current():
            call = functools.partial(self.model, inputs, *more)
            return call() if self.blocks is None else self.blocks.run(self.model, call, inputs)
        outputs = self._compute_outputs(chain, inputs.contiguous())
        if self._is_verified:
            return outputs
        expected = self.model(inputs)
        self._is_verified = type(expected) is Tensor and is_close(outputs, expected)
        if not self._is_verified:
            self._chain = None
        return expected

    def _supports_inputs(self, inputs: Any) -> bool:
        plain = type(inputs) is Tensor and inputs.dtype is torch.float32 and inputs.is_cpu
        return plain and tuple(inputs.shape[1:]) == self._shape and len(inputs) > 0

    def _compute_outputs(self, chain: NativeChain, inputs: Tensor) -> Tensor:
        outputs = inputs.new_empty(len(inputs), *self._outputs)
        for group, outputs_of_group in zip(
            torch.split(inputs, EVAL_CHUNK_SIZE), torch.split(outputs, EVAL_CHUNK_SIZE), strict=True
        ):
            chain.forward(group, outputs_of_group)
        return F.log_softmax(outputs, 1) if self._logarithms else outputs
